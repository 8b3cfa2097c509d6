//! Rules that hold for every call of a client. The list of calls comes from the proto descriptors.

mod availability;
mod bursts;
mod cancellation;
mod refusals;

use base64::Engine as _;
use consensusctl_client::proto::pb::DESCRIPTORS;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::Value;
use tokio_stream::Stream;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::support::{Lab, Mode, http};

/// All methods that are meant for clients.
fn client_methods() -> Vec<MethodDescriptor> {
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let services = pool
        .services()
        .filter(|it| !it.package_name().starts_with("consensusctl.") || it.name() == "SessionService");
    services.flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

/// The request of a method, given as JSON.
fn message(method: &MethodDescriptor, json: Value) -> DynamicMessage {
    DynamicMessage::deserialize(method.input(), json).unwrap()
}

/// The JSON of a field with these bytes.
fn bytes(content: impl AsRef<[u8]>) -> String {
    base64::engine::general_purpose::STANDARD.encode(content)
}

fn connect(address: &str) -> Channel {
    Endpoint::new(format!("http://{address}")).unwrap().connect_lazy()
}

/// Calls a method of any kind. The contents of the responses are dropped.
async fn open(
    channel: &Channel,
    method: &MethodDescriptor,
    request: Request<impl Stream<Item = DynamicMessage> + Send + 'static>,
) -> Result<Streaming<()>, Status> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let mut client = Grpc::new(channel.clone());
    client.ready().await.unwrap();
    Ok(client.streaming(request, path.parse().unwrap(), ProstCodec::default()).await?.into_inner())
}

/// Sends one message, and waits for the first response.
async fn call(channel: &Channel, method: &MethodDescriptor, json: Value) -> Result<(), Status> {
    let request = Request::new(tokio_stream::once(message(method, json)));
    open(channel, method, request).await?.message().await.map(drop)
}

fn healthy_cluster(protocol: &'static str) -> Lab {
    let lab = Lab::of(protocol, 4, Mode::Processes);
    lab.start().ok();
    lab.wait_until("healthy");
    lab
}

#[track_caller]
fn run(lab: &Lab, line: &str) -> String {
    lab.run(&line.split(' ').collect::<Vec<_>>()).ok().stdout
}

/// The leader, and a node that neither leads nor is the next primary.
fn leader_and_follower(lab: &Lab) -> (u64, u64) {
    let leader = crate::support::eventually("there is a leader", || lab.status()["leader"].as_u64());
    (leader, (leader + 2) % 4 + 1)
}

/// The sum of a metric over all its labels.
fn metric(address: &str, name: &str) -> usize {
    let (_, page) = http(address, "GET /metrics", &[], "");
    let lines = page.lines().filter(|line| line.starts_with(name));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as usize).sum()
}
