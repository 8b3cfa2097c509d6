//! [`Greeter`]: decides whether two nodes can work together.
//!
//! Nodes greet each other before they open streams, and again with each probe. Both ends judge the other's greeting by the
//! same rules.

use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::identity::Introduction;
use crate::telemetry::WireVersions;
use crate::wire::pb::link::Greeting;

/// The metadata key for the newest wire version of a caller.
const VERSION: &str = "wire-version";

/// Why a node that does not greet is refused.
pub(super) const UNVERSIONED: &str = "it runs a program from before wire versions, which cannot be mixed with this one: move \
                                      the data with `backup save` and `backup restore`";

/// Writes the metadata of a call.
pub(super) fn introduce(introduction: &Introduction, metadata: &mut MetadataMap) {
    introduction.write(metadata);
    metadata.insert(VERSION, AsciiMetadataValue::from(WireVersions::OURS.newest));
}

/// Whether a caller greets before it opens streams.
pub(super) fn greets(metadata: &MetadataMap) -> bool {
    metadata.contains_key(VERSION)
}

/// Makes a node's greetings, and judges those of its peers.
pub(super) struct Greeter {
    versions: WireVersions,
}

impl Greeter {
    pub(super) fn new() -> Self {
        Self { versions: WireVersions::OURS }
    }

    /// The greeting for a peer.
    pub(super) fn greeting(&self) -> Greeting {
        Greeting { oldest_version: self.versions.oldest, newest_version: self.versions.newest }
    }

    /// Judges the greeting of a peer. The error refers to the peer as "it".
    pub(super) fn judge(&self, greeting: Greeting) -> Result<(), String> {
        let (ours, theirs) = (
            self.versions,
            WireVersions { oldest: greeting.oldest_version, newest: greeting.newest_version },
        );
        ours.agree(theirs).map(drop).ok_or_else(|| {
            format!("it speaks {theirs}, but this node speaks {ours}: upgrade one release at a time")
        })
    }
}
