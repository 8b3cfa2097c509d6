//! [`SharedService`]: executes the requests of all gRPC services, each in the name of a [`Caller`].
//!
//! A server has one `SharedService`, behind an `Arc`. A `Caller` holds only the facts about one call. The methods of
//! the service are in three files, so those files import this module. Each file builds on the next:
//!
//! - [`calls`] applies what a gRPC call brings along: its session, size, deadline and span.
//! - [`requests`] has a request authenticated, validated and queued, and passes it to the [`Upstream`].
//! - [`access`] finds out who a caller is, and what the caller may do.

mod access;
mod authenticator;
pub(crate) mod availability;
pub(crate) mod caller;
mod calls;
mod large_results;
mod requests;

use std::sync::Arc;

use authenticator::Authenticator;
use availability::AvailabilityMonitor;
use caller::Caller;
use tonic::Request;
use tonic::metadata::MetadataMap;

use crate::admission::Admission;
use crate::admission::connection_info::ConnectionInfo;
use crate::api::settings::ApiSettings;
use crate::observe::activity::Activity;
use crate::upstream::Upstream;

/// Authenticates, queues and executes requests for all gRPC services of a server.
pub(crate) struct SharedService {
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) settings: ApiSettings,
    pub(crate) activity: Arc<Activity>,
    pub(crate) availability: AvailabilityMonitor,
    authenticator: Arc<Authenticator>,
}

impl SharedService {
    /// Creates the service of a server, and starts to monitor its availability. Must be called within a tokio runtime.
    pub(crate) fn start(
        upstream: Arc<Upstream>,
        admission: Arc<Admission>,
        settings: ApiSettings,
        activity: Arc<Activity>,
    ) -> Arc<Self> {
        let availability = AvailabilityMonitor::start(Arc::clone(&upstream));
        let authenticator = Arc::new(Authenticator::new(Arc::clone(&upstream), Arc::clone(&admission)));
        Arc::new(Self { upstream, admission, settings, activity, availability, authenticator })
    }

    /// The caller of a gRPC request.
    pub(crate) fn caller_of<T>(&self, request: &Request<T>) -> Caller {
        let caller = self.caller_with(request.metadata(), request.extensions().get());
        caller.with_room_slot(request.extensions().get().cloned())
    }

    /// The caller who has sent this metadata on this connection.
    pub(crate) fn caller_with(&self, metadata: &MetadataMap, connection: Option<&ConnectionInfo>) -> Caller {
        Caller::new(metadata, connection, self.upstream.identities.vouches_for_certificates())
    }
}
