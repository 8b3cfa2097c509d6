//! One address of a node, and the connection to it.

use std::error::Error as _;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::text::one_line;
use consensusctl_net::spans::propagate;
use consensusctl_net::tls::{self, ClientTls};
use consensusctl_net::transport::Connector;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint as Address};
use tonic::{ConnectError, Request, Status};

use crate::Error;
use crate::login::Login;
use crate::proto::{CLUSTER, TOKEN, limit_result, reason_of};

/// The size limit for answers, in bytes. A range of the whole store can be large.
pub(crate) const MAX_ANSWER_BYTES: usize = 256 << 20;

/// The size limit for responses that contain no keys, in bytes. It is low because a Byzantine replica could make a
/// gateway buffer many unfinished responses.
pub(crate) const MAX_BRIEF_ANSWER_BYTES: usize = 4 << 10;

/// How long to wait for a connection. On loopback and in a data centre it takes milliseconds, and a node that silently
/// disappeared should not use up much of a call's time.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The HTTP/2 flow control window of a connection, in bytes. A larger window would let a node fill more of the client's
/// memory with tiny frames.
const CONNECTION_WINDOW: u32 = 32 << 20;

/// A node's address and the connection to it. The connection is opened by the first call, and reopened after it was
/// lost. Clones share the connection.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    name: String,
    channel: Channel,
    metadata: CallMetadata,
}

/// A gRPC channel that adds the cluster's id and the user's token, where known, to the metadata of every call.
pub(crate) type Connection = InterceptedService<Channel, CallMetadata>;

/// The gRPC metadata that a client attaches to every call to a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallMetadata {
    cluster: Option<MetadataValue<Ascii>>,
    /// Under BFT, the replica that is called.
    replica: Option<NodeId>,
    /// The size limit for the results of calls that set no limit of their own, in bytes.
    max_result_bytes: Option<usize>,
    login: Login,
}

impl Interceptor for CallMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (name, value) in [(CLUSTER, self.cluster.clone()), (TOKEN, self.login.metadata(self.replica))] {
            if let Some(value) = value {
                request.metadata_mut().insert(name, value);
            }
        }
        if let Some(bytes) = self.max_result_bytes {
            limit_result(request.metadata_mut(), bytes);
        }
        propagate(request.metadata_mut());
        Ok(request)
    }
}

impl Endpoint {
    /// The endpoint at `host:port`. The connection uses TLS if `tls` is given, unless the address begins with
    /// `http://`. Sends nothing yet. Must be called within a tokio runtime.
    pub(crate) fn new(address: &str, tls: Option<&ClientTls>) -> Result<Self, Error> {
        let (scheme, name) = match address.trim().split_once("://") {
            Some((scheme, name)) => (Some(scheme), name),
            None => (None, address.trim()),
        };
        let name = name.trim_end_matches('/').to_owned();
        let refused = |why: String| Error::Refused {
            reason: None,
            message: format!("endpoint {address:?} {why}"),
            endpoint: name.clone(),
        };
        let malformed = |why: &str| refused(format!("{why}: write it as host:port"));
        let tls = match (scheme, tls) {
            (Some("http"), _) | (None, None) => None,
            (Some("https") | None, Some(tls)) => Some(tls),
            (Some("https"), None) => {
                let why = "uses TLS: name the cluster's CA certificate with --cacert FILE";
                return Err(refused(why.to_owned()));
            }
            (Some(_), _) => return Err(malformed("is not a valid address")),
        };
        let address = Address::from_shared(format!("http://{name}"))
            .map_err(|_| malformed("is not a valid address"))?;
        if address.uri().port_u16().is_none() {
            return Err(malformed("has no port"));
        }
        let address = address.initial_connection_window_size(CONNECTION_WINDOW);
        let channel = Connector::new(CONNECT_TIMEOUT).connect_lazy(&address, tls.cloned());
        Ok(Self { name, channel, metadata: CallMetadata::default() })
    }

    /// Names the cluster in all calls to this endpoint. The node refuses the calls if it belongs to a different
    /// cluster.
    pub(crate) fn of_cluster(self, id: Option<u64>) -> Self {
        let cluster = id.and_then(|id| format!("{id:x}").parse().ok());
        Self { metadata: CallMetadata { cluster, ..self.metadata }, ..self }
    }

    /// Asks the node to send no result of more than `max_result_bytes`, in all calls to this endpoint.
    pub(crate) fn with_result_limit(self, max_result_bytes: Option<usize>) -> Self {
        Self { metadata: CallMetadata { max_result_bytes, ..self.metadata }, ..self }
    }

    /// Marks this endpoint as that of the BFT replica `id`. Instead of the user's token, calls then carry a read-only
    /// credential that is valid only at this replica.
    pub(crate) fn of_replica(self, id: NodeId) -> Self {
        Self { metadata: CallMetadata { replica: Some(id), ..self.metadata }, ..self }
    }

    /// A copy of this endpoint that shares the connection, and makes its calls with `login`.
    pub(crate) fn with_login(&self, login: &Login) -> Self {
        let metadata = CallMetadata { login: login.clone(), ..self.metadata.clone() };
        Self { metadata, ..self.clone() }
    }

    /// The address as `host:port`.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The error for a call that this node refused with `status`.
    pub(crate) fn refusal(&self, status: &Status) -> Error {
        Error::Refused { reason: reason_of(status), message: text_of(status), endpoint: self.name.clone() }
    }

    /// Returns a connection to this endpoint for use with a generated gRPC client.
    pub(crate) fn connection(&self) -> Connection {
        self.connection_as(&self.metadata.login)
    }

    /// Returns this endpoint's gRPC channel, wrapped so that every call carries the credentials of `login`.
    pub(crate) fn connection_as(&self, login: &Login) -> Connection {
        let metadata = CallMetadata { login: login.clone(), ..self.metadata.clone() };
        InterceptedService::new(self.channel.clone(), metadata)
    }
}

/// Whether a call failed before anything was sent, because there was no connection.
pub(crate) fn never_sent(status: &Status) -> bool {
    causes(status).any(<dyn std::error::Error>::is::<ConnectError>)
}

/// The causes of an error, from the outermost to the innermost.
fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(status.source(), |cause| (*cause).source())
}

/// Whether the error arose on this side: the connection was lost, or could not be opened. Only such errors have a
/// source; an error sent by a server has none.
pub(crate) fn connection_failed(status: &Status) -> bool {
    status.source().is_some()
}

/// Returns the text of an error's innermost cause, such as `connection refused` instead of `transport error`. The text
/// is sanitised, so that a node cannot inject lines into this program's output.
pub(crate) fn text_of(status: &Status) -> String {
    if let Some(problem) = status.source().and_then(tls::problem) {
        return problem.to_string();
    }
    match causes(status).last() {
        Some(cause) => cause.to_string(),
        None if status.message().is_empty() => format!("{:?}", status.code()),
        None => one_line(status.message()),
    }
}
