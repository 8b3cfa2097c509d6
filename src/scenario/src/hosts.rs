//! [`HostLimits`]: the section `[hosts]` of a scenario file.

use std::num::{NonZeroU8, NonZeroU64};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// The lowest rate of an uplink or a disk, in bytes per second. A transfer that has begun keeps its rate after the last
/// step, so lower rates would prolong a run by hours.
const MIN_RATE: u64 = 10_000;

/// The limits that every host has until a scenario's last step is done. Only the simulator can apply the limits.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostLimits {
    /// How many bytes per second a host can send to all of its peers together.
    #[serde(default, deserialize_with = "rate")]
    pub uplink: Option<NonZeroU64>,
    /// How many bytes per second a host's disk can read and write.
    #[serde(default, deserialize_with = "rate")]
    pub disk: Option<NonZeroU64>,
    /// How many other processes compete with the node for each core.
    pub busy_processes: Option<NonZeroU8>,
}

impl HostLimits {
    /// The key of a limit that is set; `None` if the hosts are not limited.
    pub fn first_key(&self) -> Option<&'static str> {
        let uplink = self.uplink.map(|_| "uplink");
        let disk = self.disk.map(|_| "disk");
        let busy_processes = self.busy_processes.map(|_| "busy_processes");
        uplink.or(disk).or(busy_processes)
    }
}

/// Reads a number of bytes per second.
fn rate<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<NonZeroU64>, D::Error> {
    let rate = u64::deserialize(deserializer)?;
    if rate < MIN_RATE {
        return Err(D::Error::custom(format!("a rate must be at least {MIN_RATE} bytes per second")));
    }
    Ok(NonZeroU64::new(rate))
}
