//! Translates the flags that concern neither members nor certificates.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_kv::Setting;
use consensusctl_server::{ApiSettings, registry};

use super::EtcdFlags;
use crate::config::{ClusterConfig, LogConfig, LogFormat};
use crate::{Error, Result};

/// etcd's defaults for its timers, and its limits for them.
const HEARTBEAT_MS: u32 = 100;
const ELECTION_MS: u32 = 1000;
const MAX_ELECTION_MS: u32 = 50_000;
const MIN_HEARTBEATS_PER_ELECTION: u32 = 5;

/// etcd's default for the `ttl` of `--auth-token jwt`.
const JWT_LIFETIME: Duration = Duration::from_mins(5);

/// etcd's default for `--bcrypt-cost`. The node's Argon2id has fixed parameters, so it can promise no more.
const BCRYPT_COST: u32 = 10;

impl EtcdFlags {
    /// How the node logs.
    pub fn log(&self) -> Result<LogConfig> {
        let filter = match self.text("log-level") {
            level @ ("debug" | "info" | "warn" | "error") => level.to_owned(),
            "panic" | "fatal" => "error".to_owned(),
            _ => return Err(self.invalid("log-level", "use debug, info, warn or error")),
        };
        let format = match self.text("log-format") {
            "console" => LogFormat::Text,
            "json" => LogFormat::Json,
            _ => return Err(self.invalid("log-format", "use `console` or `json`")),
        };
        Ok(LogConfig { filter, format, ..LogConfig::default() })
    }

    /// A configuration with the node's settings, but with default members.
    pub(super) fn settings(&mut self) -> Result<ClusterConfig> {
        let mut config = ClusterConfig::defaults(registry::default_protocol());
        "etcd".clone_into(&mut config.name);
        config.log = self.log()?;
        config.api = self.api()?;
        config.quota_bytes = match self.value::<i64>("quota-backend-bytes")? {
            Some(..0) => Some(i64::MAX.unsigned_abs()),
            bytes => bytes.map(i64::unsigned_abs).filter(|bytes| *bytes > 0),
        };
        let retention = "auto-compaction-retention";
        match self.text("auto-compaction-mode") {
            "revision" => config.history.revisions = self.value(retention)?.filter(|count| *count > 0),
            "periodic" => {
                let seconds = match self.text(retention).parse::<u32>() {
                    Ok(hours) => 3600 * u64::from(hours),
                    Err(_) => self.duration(retention)?.map_or(0, |time| time.as_secs().max(1)),
                };
                let minutes = seconds.div_ceil(60).min(*Setting::KeepMinutes.range().end());
                config.history.time = (minutes > 0).then(|| Duration::from_mins(minutes));
            }
            _ => return Err(self.invalid("auto-compaction-mode", "use `periodic` or `revision`")),
        }
        config.options.extend(self.timers()?);
        Ok(config)
    }

    /// The options for Raft's timers; none if the flags set no timer.
    fn timers(&self) -> Result<toml::Table> {
        let (heartbeat, election) = match (self.value("heartbeat-interval")?, self.value("election-timeout")?)
        {
            (None, None) => return Ok(toml::Table::new()),
            (heartbeat, election) => (heartbeat.unwrap_or(HEARTBEAT_MS), election.unwrap_or(ELECTION_MS)),
        };
        if !(1..=election / MIN_HEARTBEATS_PER_ELECTION).contains(&heartbeat) || election > MAX_ELECTION_MS {
            return Err(Error::usage(format!(
                "--election-timeout is {election}, but must be at most {MAX_ELECTION_MS}, and at least \
                 {MIN_HEARTBEATS_PER_ELECTION} times a --heartbeat-interval above 0, which is {heartbeat}"
            )));
        }
        let options = [
            ("heartbeat_interval_ms", heartbeat),
            ("election_timeout_min_ms", election),
            ("election_timeout_max_ms", 2 * election),
        ];
        Ok(options.into_iter().map(|(name, ms)| (name.to_owned(), ms.into())).collect())
    }

    fn api(&mut self) -> Result<ApiSettings> {
        let default = ApiSettings::default();
        let progress = self.duration("watch-progress-notify-interval")?;
        let request_bytes = self.value("max-request-bytes")?.unwrap_or(default.max_request_bytes);
        if request_bytes > ApiSettings::LARGEST_REQUEST {
            self.warnings.push(format!("--max-request-bytes is lowered to {}", ApiSettings::LARGEST_REQUEST));
        }
        let api = ApiSettings {
            max_request_bytes: request_bytes.min(ApiSettings::LARGEST_REQUEST),
            max_txn_ops: self.value("max-txn-ops")?.unwrap_or(default.max_txn_ops),
            watch_progress_ms: progress
                .map_or(default.watch_progress_ms, |time| (time.as_millis() as u64).max(100)),
            token_lifetime_seconds: self.token_lifetime()?.unwrap_or(default.token_lifetime_seconds),
            json: self.is_set("enable-grpc-gateway"),
        };
        if self.value("bcrypt-cost")? > Some(BCRYPT_COST) {
            let why = "passwords are hashed with Argon2id, whose cost cannot be raised; remove the flag";
            return Err(self.invalid("bcrypt-cost", why));
        }
        api.check().map(|()| api).map_err(Error::usage)
    }

    /// The shortest lifetime that the flags give to tokens, in seconds.
    ///
    /// The node signs tokens in its own way, so it needs none of the keys in `--auth-token`.
    fn token_lifetime(&self) -> Result<Option<u64>> {
        let invalid = |why: &str| self.invalid("auth-token", why);
        let mut parts = self.text("auth-token").split(',');
        let is_jwt = match parts.next() {
            Some("simple") => false,
            Some("jwt") => true,
            _ => return Err(invalid("it must begin with `simple` or `jwt`")),
        };
        let mut options = BTreeMap::new();
        for option in parts {
            let Some((name @ ("ttl" | "sign-method" | "priv-key" | "pub-key"), value)) =
                option.split_once('=')
            else {
                return Err(invalid("its options are ttl, sign-method, priv-key and pub-key, as NAME=VALUE"));
            };
            if options.insert(name, value).is_some() {
                return Err(invalid(&format!("{name} is given twice")));
            }
        }
        if is_jwt && !options.contains_key("priv-key") {
            return Err(invalid(
                "without priv-key, etcd accepts only tokens from elsewhere, which is not supported",
            ));
        }
        let ttl = options.get("ttl").map(|text| humantime::parse_duration(text)).transpose();
        let ttl = ttl.map_err(|why| invalid(&format!("ttl: {why}")))?.filter(|ttl| !ttl.is_zero());
        let ttl = ttl.or(is_jwt.then_some(JWT_LIFETIME));
        let seconds = ttl.map(|ttl| ttl.as_secs().clamp(1, ApiSettings::LONGEST_TOKEN_LIFETIME));
        Ok(seconds.into_iter().chain(self.value("auth-token-ttl")?).min())
    }
}
