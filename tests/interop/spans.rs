//! Spans of requests, as a collector with the official OTLP service receives them.

use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::runtime::Runtime;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};

use crate::support::{Gateway, Lab, Mode, TIMEOUT, eventually, http};

/// A put of the key `secret`.
const PUT: &str = r#"{"key":"c2VjcmV0"}"#;

/// The id of the caller's span.
const CALLER: [u8; 8] = [0xca; 8];

struct Service(mpsc::Sender<Span>);

#[tonic::async_trait]
impl TraceService for Service {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for resource in request.into_inner().resource_spans {
            assert!(
                format!("{:?}", resource.resource).contains(r#""consensusctl""#),
                "the service has a name"
            );
            for span in resource.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                self.0.send(span).unwrap();
            }
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

struct Collector {
    _runtime: Runtime,
    address: SocketAddr,
    arriving: mpsc::Receiver<Span>,
    spans: Vec<Span>,
}

impl Collector {
    fn start() -> Self {
        Self::start_on(Server::builder())
    }

    fn start_on(mut server: Server) -> Self {
        let runtime = Runtime::new().unwrap();
        let (sender, arriving) = mpsc::channel();
        let incoming = runtime.block_on(async { TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap() });
        let address = incoming.local_addr().unwrap();
        let server = server.add_service(TraceServiceServer::new(Service(sender)));
        runtime.spawn(server.serve_with_incoming(incoming));
        Self { _runtime: runtime, address, arriving, spans: Vec::new() }
    }

    /// Waits for a span with this parent and name, and removes it.
    fn take(&mut self, parent: &[u8], name: &str) -> Span {
        loop {
            if let Some(at) =
                self.spans.iter().position(|span| span.parent_span_id == parent && span.name == name)
            {
                return self.spans.remove(at);
            }
            let span = self
                .arriving
                .recv_timeout(TIMEOUT)
                .unwrap_or_else(|_| panic!("no {name} in {:?}", self.spans));
            assert!(!format!("{span:?}").contains("secret"), "{span:?}");
            self.spans.push(span);
        }
    }
}

/// Starts a cluster that exports its spans without delay.
fn exporting(mut lab: Lab, collector: SocketAddr) -> Lab {
    lab.environment.push(("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{collector}")));
    lab.environment.push(("OTEL_BSP_SCHEDULE_DELAY", "10".to_owned()));
    lab.start().ok();
    lab
}

/// Puts a key in a trace whose id repeats this byte, and returns the HTTP status.
fn put(address: &str, trace: u8, sampled: bool, body: &str) -> u16 {
    let trace = u128::from_be_bytes([trace; 16]);
    let caller = u64::from_be_bytes(CALLER);
    let header = format!("traceparent: 00-{trace:032x}-{caller:016x}-0{}", u8::from(sampled));
    http(address, "POST /v3/kv/put", &[&header], body).0
}

#[test]
fn a_trace_leads_from_the_caller_through_a_gateway_to_the_phases_at_a_node() {
    let mut collector = Collector::start();
    let lab = exporting(Lab::new(1, Mode::Processes), collector.address);
    let gateway = Gateway::start(&lab, &[]);
    assert_eq!(put(&gateway.address, 1, false, PUT), 200);
    assert_eq!(put(&gateway.address, 2, true, PUT), 200);
    let at_gateway = collector.take(&CALLER, "put");
    let at_node = collector.take(&at_gateway.span_id, "put");
    let mut time = at_node.start_time_unix_nano;
    for name in ["queue", "commit", "execute"] {
        let phase = collector.take(&at_node.span_id, name);
        assert_eq!((phase.trace_id, phase.start_time_unix_nano), (vec![2; 16], time), "{name}");
        time = phase.end_time_unix_nano;
    }
    assert!(time <= at_node.end_time_unix_nano);
    assert!(collector.spans.iter().all(|span| span.name != "put"), "the first put was not sampled");

    assert_ne!(put(&lab.address(1), 3, true, r#"{"key":"c2VjcmV0","lease":7}"#), 200);
    assert_eq!(collector.take(&CALLER, "put").status.unwrap().message, "NotFound");

    assert_eq!(http(&lab.address(1), "POST /v3/kv/put", &["traceparent: nonsense"], PUT).0, 200);
    collector.take(&[], "put");
}

#[test]
fn spans_reach_a_collector_over_tls() {
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let tls =
        ServerTlsConfig::new().identity(Identity::from_pem(own.cert.pem(), own.signing_key.serialize_pem()));
    let mut collector = Collector::start_on(Server::builder().tls_config(tls).unwrap());
    let mut lab = Lab::new(1, Mode::Processes);
    let authority = lab.dir.path().join("collector.pem");
    std::fs::write(&authority, own.cert.pem()).unwrap();
    lab.environment.push(("OTEL_EXPORTER_OTLP_CERTIFICATE", authority.display().to_string()));
    lab.environment.push(("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", format!("https://{}", collector.address)));
    let lab = exporting(lab, collector.address);
    assert_eq!(put(&lab.address(1), 1, true, PUT), 200);
    collector.take(&CALLER, "put");
}

#[test]
fn the_time_on_slow_links_shows_in_the_span_of_the_commit() {
    let mut collector = Collector::start();
    let lab = exporting(Lab::of("pbft", 4, Mode::InProcess), collector.address);
    lab.run(&["link", "set", "all", "all", "--delay", "50ms"]).ok();
    assert_eq!(put(&lab.address(1), 1, true, PUT), 200);
    let request = collector.take(&CALLER, "put");
    let commit = collector.take(&request.span_id, "commit");
    assert!(
        commit.end_time_unix_nano - commit.start_time_unix_nano >= 150_000_000,
        "three phases: {commit:?}"
    );
}

#[test]
fn a_collector_that_hangs_or_is_gone_holds_up_no_request() {
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut lab = Lab::new(1, Mode::Processes);
    lab.environment.push(("OTEL_BSP_MAX_QUEUE_SIZE", "4".to_owned()));
    lab.environment.push(("OTEL_EXPORTER_OTLP_TIMEOUT", (10 * TIMEOUT).as_millis().to_string()));
    let lab = exporting(lab, collector.local_addr().unwrap());
    let gateway = Gateway::start(&lab, &[]);
    for trace in 1..=50 {
        assert_eq!(put(&gateway.address, trace, true, PUT), 200);
    }
    assert_eq!(gateway.end("TERM"), 0);
    drop(collector);
    eventually("the node warns", || {
        assert_eq!(put(&lab.address(1), 1, true, PUT), 200);
        std::fs::read_to_string(lab.log(1)).unwrap().contains("cannot send spans").then_some(())
    });
}
