//! [`HostLimits`]: the section `[hosts]` of a scenario file.

use std::num::{NonZeroU8, NonZeroU64};

use serde::Deserialize;

/// The limits that every host has until a scenario's last step is done. Only the simulator can apply the limits.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostLimits {
    /// How many bytes per second a host can send to all of its peers together.
    pub uplink: Option<NonZeroU64>,
    /// How many bytes per second a host's disk can read and write.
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
