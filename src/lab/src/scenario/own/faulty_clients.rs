//! Clients that break the protocol's rules.

use std::time::Duration;

use consensusctl_check::{Consistency, Invocation};
use consensusctl_client::{Client, Error, Options, VARIANT_A, VARIANT_B};
use consensusctl_cluster as cluster;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Connector, Error as ClusterError, gateway_connector};
use consensusctl_core::{NodeId, Scheme, SecretKey};
use consensusctl_kv::{Op, PutRequest, Response, TxnOp, TxnOpResponse, TxnRequest};
use tokio::sync::oneshot;

use super::routines::expect_version;
use super::{Failure, OwnCluster, STEP_TIMEOUT, StepResult};
use crate::scenario::load::{Journal, ScenarioClients, one};

/// The number of pairs of conflicting requests that an equivocating client sends.
const EQUIVOCATED_PAIRS: u64 = 15;
/// A client id that is in no scenario's configuration.
const UNKNOWN_CLIENT: NodeId = NodeId(4711);
/// The key and value that clients with a forged identity try to write.
const FORGED: &str = "forged";
/// How many writes each client with a forged identity attempts.
const WRITES_PER_IMPOSTOR: u64 = 10;
/// The options of clients with a forged identity. The timeouts are short, because no answer is expected.
const IMPOSTOR_OPTIONS: Options = Options {
    timeout: Duration::from_millis(300),
    attempt_timeout: Duration::from_millis(300),
    sessions: false,
    ..Options::DEFAULT
};

impl OwnCluster {
    /// Runs a Byzantine client that writes `key` with pairs of conflicting requests, and checks that exactly one
    /// request of each pair is executed.
    ///
    /// The two requests of a pair have the same id but different values. One goes to half of the nodes, and the other
    /// to the rest. The history records both as calls, and treats the one whose value is not read back as never
    /// executed.
    pub(super) async fn write_equivocating(&self, key: &str, clients: &mut ScenarioClients) -> StepResult {
        let failed = |why: String| Failure::new("one of two requests with the same id is answered", why);
        let connector = self.equivocating_connector().map_err(|error| failed(error.to_string()))?;
        let options = Options { timeout: STEP_TIMEOUT, ..Options::default() };
        let client = connector.connect(options).await.map_err(|error| failed(error.to_string()))?;
        let ids = [clients.new_id(), clients.new_id()];
        for time in 0..EQUIVOCATED_PAIRS {
            write_pair(&clients.journal, &client, ids, (key, time))
                .await
                .map_err(|error| failed(error.to_string()))?;
        }
        expect_version(&clients.caller().await?, key, EQUIVOCATED_PAIRS).await
    }

    /// Returns a connector for a faulty client that equivocates. Its client id differs from the one that the scenario's
    /// regular clients use.
    fn equivocating_connector(&self) -> cluster::Result<Connector> {
        let dir = self.cluster.dir();
        let (connector, _claim) =
            gateway_connector(&ClusterConfig::load(&dir.config())?, Some(dir), dir.access()?)?;
        let kind = self.protocol.connect_equivocating;
        let kind =
            kind.ok_or_else(|| ClusterError::failed("the protocol's clients do not sign".to_owned()))?;
        Ok(connector.with(kind))
    }

    /// Starts two clients that attempt forged writes.
    ///
    /// One uses the id of the scenario's regular clients, but signs with a wrong key. The other uses an id that the
    /// cluster does not know.
    pub(super) fn start_impostors(&mut self, clients: &ScenarioClients) -> StepResult {
        let no_ids = || Failure::new("clients have ids", "this protocol's clients do not sign");
        for (id, seed) in [(clients.connector.client().ok_or_else(no_ids)?, 1), (UNKNOWN_CLIENT, 2)] {
            let connector = clients
                .connector
                .clone()
                .impersonating(id, SecretKey::from_seed(Scheme::Ed25519, [seed; 32]));
            self.routines.impostors.spawn(async move { try_forged_writes(&connector).await });
        }
        Ok(())
    }

    /// Waits until the clients that send forged requests have given up, and checks that none of their writes was
    /// executed.
    pub(super) async fn expect_impostors_ignored(&mut self, clients: &mut ScenarioClients) -> StepResult {
        while let Some(asked) = self.routines.impostors.join_next().await {
            asked.map_err(|error| Failure::new("the impostors give up", error))??;
        }
        expect_version(&clients.caller().await?, FORGED, 0).await
    }
}

/// Sends two conflicting writes with the same request id, through an equivocating client.
///
/// They are recorded in `journal` as concurrent calls by two separate clients, `first` and `second`.
async fn write_pair(
    journal: &Journal,
    client: &Client,
    [first, second]: [u64; 2],
    (key, time): (&str, u64),
) -> Result<(), Error> {
    let side = |id, word| {
        let op = Op::Txn(written(key, &format!("{word} {time}")));
        let call = Invocation { client: id, session: None, op, consistency: Consistency::Linearizable };
        let (sender, receiver) = oneshot::channel();
        let lost = || Error::Unknown { message: "the client has stopped".to_owned() };
        let answer = async move { receiver.await.unwrap_or_else(|_| Err(lost())) };
        (sender, journal.call(call, None, answer))
    };
    let (send_a, call_a) = side(first, VARIANT_A);
    let (send_b, call_b) = side(second, VARIANT_B);
    let asking = async {
        let answer = client.txn(written(key, &format!("{VARIANT_A} {time}"))).await;
        let (answer_a, answer_b) = match answer {
            Ok(answer) => {
                let is_b =
                    value(&answer.responses).is_some_and(|value| value.starts_with(VARIANT_B.as_bytes()));
                let refused = Err(Error::Refused {
                    reason: None,
                    message: "the other request with this id was executed".to_owned(),
                    endpoint: "the replicas".to_owned(),
                });
                let done = Ok(Response::Txn(answer));
                if is_b { (refused, done) } else { (done, refused) }
            }
            Err(error) => (Err(error.clone()), Err(error)),
        };
        // The receivers are still there: they are awaited below.
        let _ = send_a.send(answer_a);
        let _ = send_b.send(answer_b);
    };
    // The order matters: both calls must be in the history before any request is sent.
    let (result_a, result_b, ()) = tokio::join!(call_a, call_b, asking);
    result_a.or(result_b).map(drop)
}

async fn try_forged_writes(connector: &Connector) -> Result<(), Failure> {
    let wrong = |found: &str| Failure::new("requests without a valid signature are not answered", found);
    let client = connector.connect(IMPOSTOR_OPTIONS).await.map_err(|error| wrong(&error.to_string()))?;
    for _ in 0..WRITES_PER_IMPOSTOR {
        let put = PutRequest { key: FORGED.into(), value: FORGED.into(), ..PutRequest::default() };
        if let Ok(answer) = client.put(put).await {
            return Err(wrong(&format!("a write was acknowledged as revision {}", answer.revision)));
        }
    }
    Ok(())
}

/// A write that also returns the new value.
fn written(key: &str, value: &str) -> TxnRequest {
    let put =
        PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..PutRequest::default() };
    let success = vec![TxnOp::Put(put), TxnOp::Range(one(key.to_owned()))];
    TxnRequest { compare: Vec::new(), success, failure: Vec::new() }
}

fn value(responses: &[TxnOpResponse]) -> Option<&bytes::Bytes> {
    let read = responses.iter().find_map(|response| match response {
        TxnOpResponse::Range(found) => found.kvs.first(),
        _ => None,
    });
    read.map(|kv| &kv.value)
}
