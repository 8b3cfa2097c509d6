//! [`EtcdFlags`]: etcd's command line and environment, with the syntax of Go's package `flag`.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use crate::{Error, Result};

/// The flags that take effect: name, default and help. Flags with the default `false` or `true` are switches.
const HONOURED_FLAGS: &[(&str, &str, &str)] = &[
    ("name", "default", "The name of this member"),
    ("data-dir", "", "Its directory [default: NAME.etcd]"),
    ("listen-client-urls", "http://localhost:2379", "Where it listens for clients"),
    ("listen-client-http-urls", "", "More of the same"),
    ("advertise-client-urls", "", "Where clients reach it [default: where it listens]"),
    ("listen-peer-urls", "http://localhost:2380", "Where it listens for peers"),
    ("initial-advertise-peer-urls", "", "Where peers reach it, as in --initial-cluster"),
    ("listen-metrics-urls", "", "Where it serves metrics and health checks without TLS"),
    ("initial-cluster", "", "All members, as NAME=URL,... [default: only this one]"),
    ("initial-cluster-state", "new", "`existing` to join a running cluster"),
    ("initial-cluster-token", "etcd-cluster", "Tells equal clusters apart"),
    ("force-new-cluster", "false", "Continue alone, after the other members are lost for good"),
    ("strict-reconfig-check", "true", "Add a member only while all voters are connected"),
    ("max-learners", "1", "The most learners in the cluster"),
    ("config-file", "", "A YAML file that replaces all other flags and variables"),
    ("cert-file", "", "The certificate that clients see"),
    ("key-file", "", "Its private key"),
    ("auto-tls", "false", "Generate that certificate"),
    ("self-signed-cert-validity", "", "The years for which generated certificates are valid"),
    ("trusted-ca-file", "", "Clients need a certificate from this CA"),
    ("client-cert-auth", "false", "The common name of a client's certificate is its user"),
    ("client-cert-allowed-hostname", "", "A client's certificate must be valid for one of these hosts"),
    ("client-crl-file", "", "The revocation list for clients"),
    ("peer-cert-file", "", "The certificate that peers see"),
    ("peer-key-file", "", "Its private key"),
    ("peer-client-cert-file", "", "Another certificate, for calls to peers"),
    ("peer-client-key-file", "", "Its private key"),
    ("peer-auto-tls", "false", "Generate a certificate, and check those of peers not at all"),
    ("peer-trusted-ca-file", "", "Peers need a certificate from this CA"),
    ("peer-client-cert-auth", "false", "Refuse to start without that CA"),
    ("peer-cert-allowed-cn", "", "A peer's certificate must have one of these common names"),
    ("peer-cert-allowed-hostname", "", "A peer's certificate must be valid for one of these hosts"),
    ("peer-crl-file", "", "The revocation list for peers"),
    (
        "peer-skip-client-san-verification",
        "false",
        "Peers may call from addresses that their certificates lack",
    ),
    ("tls-min-version", "TLS1.2", "Or `TLS1.3`"),
    ("tls-max-version", "TLS1.3", "Or `TLS1.2`, for the client URLs"),
    ("cipher-suites", "", "The cipher suites for TLS 1.2"),
    ("quota-backend-bytes", "0", "The quota; 0: an eighth of the memory, -1: none"),
    ("auto-compaction-mode", "periodic", "Or `revision`"),
    ("auto-compaction-retention", "0", "The history to keep: a time, hours, or revisions"),
    ("heartbeat-interval", "", "In milliseconds"),
    ("election-timeout", "", "In milliseconds"),
    ("max-txn-ops", "", "The most operations in a transaction"),
    ("max-request-bytes", "", "The largest write"),
    ("watch-progress-notify-interval", "", "How often quiet watches get the revision"),
    ("auth-token", "simple", "Or `jwt,...`, with the tokens' `ttl`"),
    ("auth-token-ttl", "", "The lifetime of tokens, in seconds"),
    ("bcrypt-cost", "10", "At most 10; passwords are hashed with Argon2id"),
    ("enable-grpc-gateway", "true", "Serve the API as JSON over HTTP, too"),
    ("log-level", "info", "debug, info, warn, error, panic or fatal"),
    ("log-format", "console", "Or `json`"),
    ("restore", "", "Not in etcd: a backup or a snapshot, for the first start"),
    ("bump-revision", "", "Not in etcd: what --restore adds to the revision"),
    ("version", "false", "Print the version"),
    ("help", "false", "Print this help"),
];

/// The flags without which an empty node would found an empty cluster, separated by spaces.
const ORIGINS: &str = "restore bump-revision initial-cluster-state";

/// The flags that restrict access, separated by spaces. The node enforces each of them, or does not start.
pub(super) const PROTECTIONS: &str = "trusted-ca-file client-cert-auth client-cert-allowed-hostname client-crl-file \
    peer-trusted-ca-file peer-client-cert-auth peer-cert-allowed-cn peer-cert-allowed-hostname peer-crl-file \
    tls-min-version tls-max-version cipher-suites auth-token auth-token-ttl bcrypt-cost enable-grpc-gateway \
    self-signed-cert-validity";

/// The etcd flags with a value that are accepted but ignored, separated by spaces. A trailing `*` matches any suffix.
pub(super) const IGNORED_FLAGS: &str = "backend-* bootstrap-defrag-threshold-megabytes \
    compact-hash-check-time compaction-* corrupt-check-time cors discovery-* distributed-tracing-* \
    downgrade-check-time enable-v2v3 feature-gates grpc-keepalive-* log-output log-outputs log-package-levels \
    log-rotation-config-json logger max-concurrent-streams max-snapshots max-wals metrics proxy-* \
    raft-read-timeout raft-write-timeout snapshot-catch* snapshot-count \
    v2-deprecation wait-cluster-ready-timeout warning-* client-cert-file client-key-file";
pub(super) const IGNORED_SWITCHES: &str = "compact-hash-check-enabled debug discovery-insecure-* enable-distributed-tracing \
    enable-lease-checkpoint* enable-log-rotation enable-pprof enable-v2 \
    initial-corrupt-check initial-election-tick-advance memory-mlock pre-vote \
    socket-reuse-* stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer \
    unsafe-no-fsync";

/// The unsupported etcd flags that cause an error, because ignoring them would be unsafe.
///
/// Each entry holds flag names separated by spaces, a harmless value that is accepted, and advice for the user.
const REFUSED_FLAGS: &[(&str, &str, &str)] = &[
    ("wal-dir", "", "put --data-dir on that disk"),
    (
        "discovery discovery-srv discovery-endpoints discovery-token",
        "",
        "list the members in --initial-cluster",
    ),
    ("proxy", "off", "use `consensusctl gateway`"),
    ("host-whitelist", "*", "requests from foreign web pages are always refused, and others never"),
];

fn lists(names: &str, name: &str) -> bool {
    names.split(' ').any(|it| it.strip_suffix('*').map_or(it == name, |prefix| name.starts_with(prefix)))
}

/// The value of a flag that is not given; `None` if there is no such flag.
pub(super) fn default_of(name: &str) -> Option<&'static str> {
    let mut all = HONOURED_FLAGS
        .iter()
        .chain(REFUSED_FLAGS)
        .chain(&[(IGNORED_SWITCHES, "false", ""), (IGNORED_FLAGS, "", "")]);
    all.find(|(names, ..)| lists(names, name)).map(|(_, default, _)| *default)
}

/// Whether `name` differs from `known` only in case, in punctuation, and in one letter.
pub(super) fn is_misspelling(name: &str, known: &str) -> bool {
    let letters = |text: &str| text.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "");
    strsim::osa_distance(&letters(name), &letters(known)) <= 1
}

/// Whether a flag with this default is a switch.
pub(super) fn is_switch(default: &str) -> bool {
    matches!(default, "false" | "true")
}

/// The parsed etcd command-line flags. Flag names are stored without the prefix `experimental-`.
#[derive(Debug, Default)]
pub struct EtcdFlags {
    values: BTreeMap<String, String>,
    /// Warnings about flags that have no effect, or another effect than in etcd.
    pub warnings: Vec<String>,
}

impl EtcdFlags {
    /// Reads the arguments after the program's name, and the `ETCD_*` variables among `environment`. As in etcd,
    /// `--config-file` replaces both.
    pub fn parse(args: &[String], environment: impl Iterator<Item = (String, String)>) -> Result<Self> {
        let mut flags = Self::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            if ["grpc-proxy", "gateway"].contains(&arg.as_str()) {
                return Err(Error::usage(format!("etcd's subcommand {arg} is not supported"))
                    .hint("run it with etcd's own program, or use `consensusctl gateway`"));
            }
            let unknown = || Error::usage(format!("{arg} is not a flag of etcd"));
            let flag = arg.strip_prefix("--").or(arg.strip_prefix('-')).ok_or_else(unknown)?;
            let (name, value) =
                flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value)));
            let name = if name == "h" { "help" } else { name.trim_start_matches("experimental-") };
            let is_switch = is_switch(default_of(name).ok_or_else(unknown)?);
            let value = value.or(is_switch.then_some("true")).or_else(|| args.next().map(String::as_str));
            flags.set(name, value.ok_or_else(|| Error::usage(format!("{arg} needs a value")))?)?;
        }
        let mut unknown_variables = Vec::new();
        for (variable, value) in
            environment.filter(|(name, value)| name != "ETCD_VERSION" && !value.is_empty())
        {
            let Some(name) = variable.strip_prefix("ETCD_") else { continue };
            let name = name.trim_start_matches("EXPERIMENTAL_").to_ascii_lowercase().replace('_', "-");
            if default_of(&name).is_none() {
                unknown_variables.push((variable, name));
            } else if flags.values.contains_key(&name) {
                return Err(Error::usage(format!("both --{name} and {variable} are set")));
            } else {
                flags.set(&name, &value)?;
            }
        }
        if let Some(file) = flags.path("config-file")? {
            return flags.replaced_by(Self::from_file(&file)?);
        }
        for (variable, name) in unknown_variables {
            flags.skip_unknown(&name, &variable)?;
        }
        Ok(flags)
    }

    /// Returns the flags of a `file`, unless they would drop a protection or the data that these flags name.
    fn replaced_by(&self, mut file: Self) -> Result<Self> {
        let has_data = |dir: &Path| dir.join("member").exists();
        if let Some(named) = self.path("data-dir")?
            && has_data(&named)
            && !has_data(&file.data_dir()?)
        {
            let named = named.display();
            return Err(Error::usage(format!(
                "--config-file replaces --data-dir, so the data in {named} would be left behind"
            ))
            .hint("move the setting into the file"));
        }
        for name in self.values.keys().filter(|name| *name != "config-file") {
            let is_named = Some(self.text(name)) != default_of(name);
            let purposes = [(PROTECTIONS, "restricts access"), (ORIGINS, "says where the data comes from")];
            if let Some((_, purpose)) = purposes.into_iter().find(|(flags, _)| lists(flags, name))
                && is_named
                && self.text(name) != file.text(name)
            {
                return Err(Error::usage(format!("--config-file replaces --{name}, which {purpose}"))
                    .hint("move the setting into the file"));
            }
            file.warnings.push(format!("--{name} has no effect together with --config-file"));
        }
        Ok(file)
    }

    /// Skips a variable or a key that etcd does not know, as etcd does. Fails if `name` looks like a flag that takes effect
    /// and is not given, because the node would run without that flag. `written` is the name for messages.
    pub(super) fn skip_unknown(&mut self, name: &str, written: &str) -> Result<()> {
        let mut missing = HONOURED_FLAGS
            .iter()
            .filter(|(flag, ..)| !self.values.contains_key(*flag) && !["help", "version"].contains(flag));
        if let Some((meant, ..)) = missing.find(|(flag, ..)| is_misspelling(name, flag)) {
            return Err(Error::usage(format!(
                "{written} is not a setting of etcd, but resembles --{meant}; correct or remove it"
            )));
        }
        self.warnings.push(format!("{written} is not a setting of etcd"));
        Ok(())
    }

    /// Whether a flag is given, even if only with its default.
    pub(super) fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    pub(super) fn set(&mut self, name: &str, mut value: &str) -> Result<()> {
        if default_of(name).is_some_and(is_switch) {
            value = match &*value.to_ascii_lowercase() {
                "1" | "t" | "true" => "true",
                "0" | "f" | "false" => "false",
                _ => return Err(Error::usage(format!("--{name} must be true or false"))),
            };
        }
        match REFUSED_FLAGS.iter().find(|(names, ..)| lists(names, name)) {
            Some((_, harmless, instead)) if value != *harmless && !value.is_empty() => {
                return Err(Error::usage(format!(
                    "--{name} is not supported, and unsafe to ignore; {instead}"
                )));
            }
            None if HONOURED_FLAGS.iter().all(|(honoured, ..)| *honoured != name) => {
                self.warnings.push(format!("--{name} has no effect here"));
            }
            _ => {}
        }
        self.values.insert(name.to_owned(), value.to_owned());
        Ok(())
    }

    /// Returns the help text, with one line for each supported etcd flag.
    pub fn help() -> String {
        HONOURED_FLAGS.iter().fold(String::new(), |mut text, (name, default, help)| {
            let default = if ["", "false"].contains(default) {
                String::new()
            } else {
                format!(" [default: {default}]")
            };
            let _ = writeln!(text, "  --{name:<31} {help}{default}");
            text
        })
    }

    /// The value of a flag, or else its default, which may be empty.
    pub(super) fn text(&self, name: &str) -> &str {
        let default = default_of(name).expect("the flag is in the table");
        self.values.get(name).filter(|value| !value.is_empty()).map_or(default, String::as_str)
    }

    /// Whether a switch is on.
    pub fn is_set(&self, name: &str) -> bool {
        self.text(name) == "true"
    }

    /// The value of a flag; `None` if it is empty.
    pub(super) fn value<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>> {
        let text = Some(self.text(name)).filter(|text| !text.is_empty());
        text.map(|text| text.parse().map_err(|why| self.invalid(name, why))).transpose()
    }

    /// The items of a flag that is a list with commas.
    pub(super) fn list(&self, name: &str) -> Vec<String> {
        self.text(name).split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    /// The value of a flag as an absolute path; `None` if it is empty.
    pub(super) fn path(&self, name: &str) -> Result<Option<PathBuf>> {
        let path = self.value::<PathBuf>(name)?;
        path.map(|path| std::path::absolute(path).map_err(|why| self.invalid(name, why))).transpose()
    }

    /// The node's directory, as an absolute path.
    pub(super) fn data_dir(&self) -> Result<PathBuf> {
        let path = self.value("data-dir")?.unwrap_or_else(|| format!("{}.etcd", self.text("name")));
        std::path::absolute(path).map_err(|why| self.invalid("data-dir", why))
    }

    pub(super) fn duration(&self, name: &str) -> Result<Option<Duration>> {
        Ok(self.value::<humantime::Duration>(name)?.map(Duration::from).filter(|time| !time.is_zero()))
    }

    pub(super) fn invalid(&self, name: &str, why: impl Display) -> Error {
        Error::usage(format!("--{name}={}: {why}", self.text(name)))
    }
}
