//! How often an upstream observes whether its server keeps up with the cluster.

use std::time::Duration;

use crate::availability::Availability;

/// How often a server checks its own availability while it keeps up with the cluster.
const INTERVAL: Duration = Duration::from_millis(500);

/// How often a server checks its own availability while it does not keep up with the cluster. The interval is short, so
/// that the server serves again soon after it has recovered.
pub(crate) const RECOVERY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns how long to wait before the next availability check, given the result of the last check.
pub(super) fn observation_interval(availability: &Availability) -> Duration {
    if availability.keeps_up() { INTERVAL } else { RECOVERY_INTERVAL }
}
