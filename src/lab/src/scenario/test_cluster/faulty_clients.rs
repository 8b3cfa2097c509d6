//! Clients that break the protocol's rules.

use std::time::Duration;

use consensusctl_check::{Call, Consistency};
use consensusctl_client::{Client, Consistency as ClientConsistency, Error, Options, VARIANT_A, VARIANT_B};
use consensusctl_cluster as cluster;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Connector, Error as ClusterError, gateway_connector};
use consensusctl_core::{Scheme, SecretKey};
use consensusctl_kv::{Op, PutRequest, Response, TxnOp, TxnOpResponse, TxnRequest};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{TestCluster, everything};
use crate::scenario::load::{RecordingClient, one};
use crate::scenario::{Failure, STEP_TIMEOUT, StepResult};

/// A client id that is in no scenario's configuration.
const UNKNOWN_CLIENT: u64 = 4711;
/// The key and value that impostors write.
const FORGED: &str = "forged";
/// How many writes each impostor tries.
const TRIES: u64 = 10;
/// Short timeouts, since no answer should come.
const IMPOSTOR_OPTIONS: Options = Options {
    timeout: Duration::from_millis(300),
    attempt_timeout: Duration::from_millis(300),
    sessions: false,
    ..Options::DEFAULT
};

/// Clients that claim another client's id, or one that the cluster does not know.
pub(crate) struct Impostors(JoinSet<Result<(), Failure>>);

impl TestCluster {
    /// Runs a client that writes a key `times` times and equivocates each time: it sends two different requests with
    /// the same id, one to half of the nodes and the other to the rest. The history shows two calls each time. The one
    /// whose value is not read back was never executed. Returns how many times the key was written in the end.
    pub(crate) async fn write_equivocating(&mut self, key: &'static str, times: i64) -> Result<i64, Failure> {
        self.record_action(&format!("a client sends {times} pairs of different requests with the same id"));
        let expected = "one of two requests with the same id is answered";
        let failed = |why: String| Failure::new(expected, why);
        let connector = self.equivocating_connector().map_err(|error| failed(error.to_string()))?;
        let options = Options { timeout: STEP_TIMEOUT, ..Options::default() };
        let client = connector.connect(options).await.map_err(|error| failed(error.to_string()))?;
        let id = self.next_caller + 1;
        self.next_caller += 2;
        for time in 0..times {
            self.write_pair(&client, id, (key, time)).await.map_err(|error| failed(error.to_string()))?;
        }
        self.next_caller += 1;
        let honest = RecordingClient::for_cluster(self.next_caller, &self.connector, &self.journal).await;
        let honest = honest.map_err(|error| failed(error.to_string()))?;
        let read = honest.get(one(key), ClientConsistency::Linearizable).await;
        let found = read.map_err(|error| failed(error.to_string()))?;
        Ok(found.kvs.first().map_or(0, |kv| kv.version))
    }

    /// Sends one pair of requests. The history shows it as two clients that each make one call at the same time.
    async fn write_pair(&self, client: &Client, id: u64, (key, time): (&str, i64)) -> Result<(), Error> {
        let side = |id, word| {
            let op = Op::Txn(written(key, &format!("{word} {time}")));
            let call = Call { client: id, session: None, op, consistency: Consistency::Linearizable };
            let (sender, receiver) = oneshot::channel();
            let lost = || Error::Unknown { message: "the client has stopped".to_owned() };
            let answer = async move { receiver.await.unwrap_or_else(|_| Err(lost())) };
            (sender, self.journal.call(call, None, answer))
        };
        let (send_a, call_a) = side(id, VARIANT_A);
        let (send_b, call_b) = side(id + 1, VARIANT_B);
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
            let (_, _) = (send_a.send(answer_a), send_b.send(answer_b));
        };
        // The order matters: both calls must be in the history before any request is sent.
        let (result_a, result_b, ()) = tokio::join!(call_a, call_b, asking);
        result_a.or(result_b).map(drop)
    }

    /// Connects with a client id other than that of the load.
    fn equivocating_connector(&self) -> cluster::Result<Connector> {
        let dir = self.cluster.dir();
        let (connector, _claim) =
            gateway_connector(&ClusterConfig::load(&dir.config())?, Some(dir), dir.access()?)?;
        let kind = self.protocol.connect_equivocating;
        let kind =
            kind.ok_or_else(|| ClusterError::failed("the protocol's clients do not sign".to_owned()))?;
        Ok(connector.with(kind))
    }

    /// Starts two clients: one claims the id of the load's clients but signs with another key, and the other has an id
    /// that the cluster does not know.
    pub(crate) fn start_impostors(&self) -> Result<Impostors, Failure> {
        self.record_action("impostors send writes");
        let known = self.connector.client();
        let no_ids = || Failure::new("clients have ids", "this protocol's clients do not sign");
        let known = known.ok_or_else(no_ids)?;
        let mut asking = JoinSet::new();
        for (id, seed) in [(known, 1), (UNKNOWN_CLIENT, 2)] {
            let connector =
                self.connector.clone().impersonating(id, SecretKey::from_seed(Scheme::Ed25519, [seed; 32]));
            asking.spawn(async move { try_forged_writes(&connector).await });
        }
        Ok(Impostors(asking))
    }

    /// Waits until the impostors have given up, and checks that none of their writes was executed.
    pub(crate) async fn expect_impostors_ignored(&mut self, mut impostors: Impostors) -> StepResult {
        self.progress("waiting until the impostors give up");
        while let Some(asked) = impostors.0.join_next().await {
            asked.map_err(|error| Failure::new("the impostors give up", error.to_string()))??;
        }
        self.next_caller += 1;
        let failed = |error: Error| Failure::new("all keys can be read", error.to_string());
        let caller = RecordingClient::for_cluster(self.next_caller, &self.connector, &self.journal)
            .await
            .map_err(failed)?;
        let found = caller.get(everything(), ClientConsistency::Linearizable).await.map_err(failed)?;
        let forged = found.kvs.iter().filter(|kv| kv.key == FORGED).count();
        self.expect(forged == 0, "only requests signed by known clients are executed", "a forged key exists")
    }
}

async fn try_forged_writes(connector: &Connector) -> Result<(), Failure> {
    let wrong = |found: &str| Failure::new("requests without a valid signature are not answered", found);
    let client = connector.connect(IMPOSTOR_OPTIONS).await.map_err(|error| wrong(&error.to_string()))?;
    for _ in 0..TRIES {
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
