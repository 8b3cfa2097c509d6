//! Records and sizes as text.

use consensusctl_core::text::counted;
use consensusctl_server::registry;
use indicatif::HumanBytes;

/// Formats the records of a protocol for people.
pub(super) fn renderer(protocol: &str) -> impl Fn(&[u8]) -> String + use<> {
    let entry = registry::find(protocol);
    move |bytes| match entry {
        Some(entry) => (entry.render_record)(bytes),
        None => format!("{} of an unknown protocol", count_bytes(bytes.len() as u64)),
    }
}

/// A size with its unit: exact below 1 KiB, and rounded from there on.
pub(super) fn count_bytes(count: u64) -> String {
    if count < 1024 { counted(count, "byte", "bytes") } else { HumanBytes(count).to_string() }
}
