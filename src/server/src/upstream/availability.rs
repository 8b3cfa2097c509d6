//! How often an upstream observes whether its server keeps up with the cluster.

use std::time::Duration;

use consensusctl_coordination::Availability;

/// How often to observe a server that keeps up.
const INTERVAL: Duration = Duration::from_millis(500);

/// How often to observe a server that does not keep up, so that it serves again without delay.
pub(crate) const RECOVERY_INTERVAL: Duration = Duration::from_millis(50);

/// The time from an observation with this result until the next observation.
pub(super) fn observation_interval(availability: &Availability) -> Duration {
    if availability.keeps_up() { INTERVAL } else { RECOVERY_INTERVAL }
}
