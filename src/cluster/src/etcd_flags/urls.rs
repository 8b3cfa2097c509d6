//! [`Urls`]: the value of a flag that lists URLs.

use std::collections::BTreeSet;
use std::net::TcpListener;

use consensusctl_net::transport::is_wildcard;

use super::EtcdFlags;
use crate::config::{check_listen_address, host_of};

/// URLs with the same scheme.
#[derive(Clone, Debug, Default)]
pub(super) struct Urls {
    pub(super) uses_tls: bool,
    /// The addresses in the URLs, as `host:port`.
    addresses: Vec<String>,
}

impl Urls {
    /// Parses a comma-separated list of URLs. Port 0 is replaced by a free port.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut urls = Self::default();
        for url in text.split(',').map(str::trim).filter(|url| !url.is_empty()) {
            let Some((scheme @ ("http" | "https"), address)) = url.split_once("://") else {
                return Err(format!("{url} does not begin with http:// or https://"));
            };
            if std::mem::replace(&mut urls.uses_tls, scheme == "https") != urls.uses_tls && !urls.is_empty() {
                return Err("http and https cannot be mixed".to_owned());
            }
            let mut address =
                if address.starts_with(':') { format!("0.0.0.0{address}") } else { address.to_owned() };
            if let Some(host) = address.strip_suffix(":0") {
                let free = TcpListener::bind(&address)
                    .and_then(|it| it.local_addr())
                    .map_err(|why| why.to_string())?;
                address = format!("{host}:{}", free.port());
            }
            check_listen_address(&address)?;
            urls.addresses.push(address);
        }
        Ok(urls)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Returns the first address, with a wildcard host replaced by `localhost` so that clients can connect to it.
    pub(super) fn reachable(&self) -> String {
        let address = self.addresses.first().map_or("", String::as_str);
        let host = host_of(address);
        if is_wildcard(host) { address.replacen(host, "localhost", 1) } else { address.to_owned() }
    }

    /// The addresses as a comma-separated list for a setting such as `listen`, or `None` if there are none. As in Go,
    /// `localhost` means `127.0.0.1`.
    pub(super) fn listen(&self) -> Option<String> {
        let numeric = |it: &String| {
            it.strip_prefix("localhost:").map_or_else(|| it.clone(), |port| format!("127.0.0.1:{port}"))
        };
        let distinct: BTreeSet<_> = self.addresses.iter().map(numeric).collect();
        (!self.is_empty()).then(|| Vec::from_iter(distinct).join(","))
    }
}

impl EtcdFlags {
    pub(super) fn urls(&self, name: &str) -> crate::Result<Urls> {
        Urls::parse(self.text(name)).map_err(|why| self.invalid(name, why))
    }
}
