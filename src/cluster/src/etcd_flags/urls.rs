//! [`Url`] and [`NodeUrls`]: where a node listens, and where others reach it.

use std::collections::BTreeMap;
use std::net::TcpListener;

use consensusctl_net::ListenAddress;
use consensusctl_net::transport::is_wildcard;
use consensusctl_server::{Listeners, PortKind};

use super::EtcdFlags;
use crate::Result;
use crate::config::{check_listen_address, host_of, is_local};

/// The address of a member whose only peer URL is a Unix socket. Nobody calls such a member.
const NO_ADDRESS: &str = "localhost:2380";

/// A URL in one of etcd's flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Url {
    pub(super) uses_tls: bool,
    pub(super) is_unix: bool,
    /// What follows the scheme: `host:port`, or the path of a socket.
    place: String,
}

impl Url {
    /// Parses a URL. Port 0 is replaced by a free port.
    pub(super) fn parse(url: &str) -> std::result::Result<Self, String> {
        let Some((scheme @ ("http" | "https" | "unix" | "unixs"), place)) = url.split_once("://") else {
            return Err(format!("{url} does not begin with http://, https://, unix:// or unixs://"));
        };
        let mut url = Self {
            uses_tls: scheme.ends_with('s'),
            is_unix: scheme.starts_with("unix"),
            place: place.to_owned(),
        };
        if url.is_unix {
            return if place.is_empty() { Err(format!("{scheme}:// needs a path")) } else { Ok(url) };
        }
        if place.starts_with(':') {
            url.place.insert_str(0, "0.0.0.0");
        }
        if let Some(host) = url.place.strip_suffix(":0") {
            let free = TcpListener::bind(&url.place)
                .and_then(|it| it.local_addr())
                .map_err(|why| why.to_string())?;
            url.place = format!("{host}:{}", free.port());
        }
        check_listen_address(&url.place).map(|()| url)
    }

    /// The address to call, as `host:port`, with `localhost` for a wildcard. Returns `None` for a Unix socket.
    pub(super) fn address(&self) -> Option<String> {
        let host = host_of(&self.place);
        let address =
            if is_wildcard(host) { self.place.replacen(host, "localhost", 1) } else { self.place.clone() };
        (!self.is_unix).then_some(address)
    }

    /// Whether only this machine can reach a port that listens at this URL.
    pub(super) fn is_local(&self) -> bool {
        self.is_unix || is_local(&self.place)
    }

    /// Where to listen. As in Go, `localhost` means `127.0.0.1`.
    fn listen_address(&self) -> ListenAddress {
        match self.place.strip_prefix("localhost:") {
            _ if self.is_unix => ListenAddress::Unix(self.place.clone().into()),
            Some(port) => ListenAddress::Tcp(format!("127.0.0.1:{port}")),
            None => ListenAddress::tcp(&self.place),
        }
    }
}

impl std::fmt::Display for Url {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let scheme = if self.is_unix { "unix" } else { "http" };
        write!(f, "{scheme}{}://{}", if self.uses_tls { "s" } else { "" }, self.place)
    }
}

/// The address of a member with these peer URLs.
pub(super) fn member_address(peer_urls: &[Url]) -> String {
    peer_urls.iter().find_map(Url::address).unwrap_or_else(|| NO_ADDRESS.to_owned())
}

/// The TCP addresses among `urls`, as a list for a setting such as `listen`; `None` if there are none.
pub(super) fn listen_setting(urls: &[Url]) -> Option<String> {
    let tcp: Vec<_> =
        urls.iter().filter(|url| !url.is_unix).map(|url| url.listen_address().to_string()).collect();
    (!tcp.is_empty()).then(|| tcp.join(","))
}

/// All URLs of a node.
#[derive(Debug)]
pub(super) struct NodeUrls {
    pub(super) peers: Vec<Url>,
    pub(super) clients: Vec<Url>,
    pub(super) metrics: Vec<Url>,
    /// Where peers reach the node.
    pub(super) for_peers: Vec<Url>,
    /// Where clients reach the node.
    pub(super) for_clients: Vec<Url>,
}

impl NodeUrls {
    /// Whether only this machine can reach the node.
    pub(super) fn are_local(&self) -> bool {
        self.peers.iter().chain(&self.clients).all(Url::is_local)
    }

    /// The ports of the node. `checks_peers` says whether a peer URL with TLS demands a certificate.
    pub(super) fn ports(&self, checks_peers: bool) -> Listeners<ListenAddress> {
        let with_tls = if checks_peers { PortKind::Member } else { PortKind::OpenMember };
        let lists = [
            (&self.peers, with_tls, PortKind::OpenMember),
            (&self.clients, PortKind::Clients, PortKind::PlainClients),
            (&self.metrics, PortKind::Metrics, PortKind::PlainMetrics),
        ];
        let mut ports = Vec::new();
        for (urls, with_tls, plain) in lists {
            // A port that is listed with both schemes serves both.
            let is_plain = |address: &ListenAddress| {
                urls.iter().any(|url| !url.uses_tls && url.listen_address() == *address)
            };
            let addresses = urls.iter().map(Url::listen_address);
            ports.extend(
                addresses.map(|address| (if is_plain(&address) { plain } else { with_tls }, address)),
            );
        }
        Listeners(ports)
    }
}

impl EtcdFlags {
    pub(super) fn node_urls(&self) -> Result<NodeUrls> {
        let peers = self.urls("listen-peer-urls")?;
        let mut clients = self.urls("listen-client-urls")?;
        let or_else = |urls: Vec<Url>, default: &[Url]| if urls.is_empty() { default.to_vec() } else { urls };
        let for_clients = or_else(self.urls("advertise-client-urls")?, &clients);
        clients.extend(self.urls("listen-client-http-urls")?);
        let listed = self.initial_cluster()?.remove(self.text("name")).unwrap_or_default();
        let for_peers = or_else(self.urls("initial-advertise-peer-urls")?, &or_else(listed, &peers));
        Ok(NodeUrls { peers, clients, metrics: self.urls("listen-metrics-urls")?, for_peers, for_clients })
    }

    /// The peer URLs of each member in `--initial-cluster`, by name.
    pub(super) fn initial_cluster(&self) -> Result<BTreeMap<String, Vec<Url>>> {
        let invalid = |why: &str| self.invalid("initial-cluster", why);
        let mut members = BTreeMap::<_, Vec<_>>::new();
        for member in self.list("initial-cluster") {
            let (name, url) = member.split_once('=').ok_or_else(|| invalid("write NAME=URL,..."))?;
            members.entry(name.to_owned()).or_default().push(Url::parse(url).map_err(|why| invalid(&why))?);
        }
        Ok(members)
    }

    fn urls(&self, name: &str) -> Result<Vec<Url>> {
        let urls = self.list(name);
        if urls.is_empty() && !self.text(name).is_empty() {
            return Err(self.invalid(name, "it has no URL"));
        }
        urls.iter().map(|url| Url::parse(url).map_err(|why| self.invalid(name, why))).collect()
    }
}
