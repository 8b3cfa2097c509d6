//! Maintenance, which the members request by vote: lease expiry, compaction, the quota, alarms and the time.

pub(crate) mod alarm;
pub(crate) mod auto_compaction;
pub(crate) mod expiry;
pub(crate) mod keepers;
pub(crate) mod lease_time;
pub(crate) mod quota;
pub(crate) mod space;
pub(crate) mod voter;
pub(crate) mod votes;

#[cfg(test)]
mod tests;
