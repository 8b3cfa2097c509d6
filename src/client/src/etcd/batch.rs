//! Many commands in one message.
//!
//! A batch is sent once. Commands that the batch leaves open are then retried one by one, with the usual rules. So this
//! also works with servers that do not know batches, such as etcd.

use consensusctl_core::{Decode as _, Encode as _};
use consensusctl_kv::{Command, KvError, Op, Reply, Retry};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::any_node::AnyNode;
use super::attempt::Timeouts;
use super::endpoint::MAX_ANSWER_BYTES;
use super::session::{MAX_IN_USE, SequenceNumber};
use crate::Error;
use crate::proto::MAX_BATCH_COMMANDS;
use crate::proto::ResultLimit;
use crate::proto::pb::session::session_service_client::SessionServiceClient;
use crate::proto::pb::session::{BatchRequest, BatchResult};

const _: () = assert!(MAX_BATCH_COMMANDS as u64 <= MAX_IN_USE, "each command of a batch needs a number");

/// The size limit for all commands in a batch, in bytes, well below the limit for a message. Commands that do not fit
/// are sent one by one, which costs little for large commands.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// What became of a command in a batch.
enum BatchOutcome {
    Answered(Reply),
    NotExecuted,
    Unknown,
}

impl From<BatchResult> for BatchOutcome {
    fn from(result: BatchResult) -> Self {
        match Reply::from_bytes(result.reply) {
            // This was the first attempt, so the command is safe to repeat in a new session.
            Ok(Err(KvError::SessionExpired)) => Self::NotExecuted,
            Ok(reply) => Self::Answered(reply),
            Err(_) if result.never_executed => Self::NotExecuted,
            Err(_) => Self::Unknown,
        }
    }
}

impl AnyNode {
    /// Executes up to [`MAX_BATCH_COMMANDS`] operations, and returns the result of each.
    pub(crate) async fn execute_batch(&self, ops: Vec<Op>) -> Vec<Result<Reply, Error>> {
        let timeouts = self.timeouts();
        let writes = ops.iter().filter(|op| !op.is_read_only()).count();
        let mut numbers = match self.numbers(writes, timeouts).await {
            Ok(numbers) => numbers.into_iter(),
            Err(error) => return vec![Err(error); ops.len()],
        };
        let numbered = |op: Op| {
            let number = if op.is_read_only() { None } else { numbers.next() };
            (Command { session: number.as_ref().map(SequenceNumber::tag), op }, number)
        };
        let (commands, numbers): (Vec<_>, Vec<_>) = ops.into_iter().map(numbered).unzip();
        let outcomes = self.send_batch(&commands, timeouts).await;
        let finish = async |((command, number), outcome)| match outcome {
            BatchOutcome::Answered(reply) => Ok(reply),
            // In a box, because this is rare, and space for it would make every command larger.
            outcome => Box::pin(self.retry(command, number, outcome)).await,
        };
        join_all(commands.into_iter().zip(numbers).zip(outcomes).map(finish)).await
    }

    /// Sends as many of the commands as fit into a message, and returns the outcome of every command.
    async fn send_batch(&self, commands: &[Command], mut timeouts: Timeouts) -> Vec<BatchOutcome> {
        let fitting = commands.iter().map(Command::to_bytes).scan(0, |bytes, command| {
            *bytes += command.len();
            (*bytes <= MAX_BATCH_BYTES).then_some(command)
        });
        let request = BatchRequest { commands: fitting.collect() };
        let send = |connection| {
            let mut client =
                SessionServiceClient::new(connection).max_decoding_message_size(MAX_ANSWER_BYTES);
            let request = request.clone();
            async move { client.batch(request).await }
        };
        if commands.iter().all(is_safe_to_repeat) {
            // Leaves time for other nodes.
            let attempt = timeouts.for_request_of(prost::Message::encoded_len(&request)).attempt;
            timeouts.deadline = timeouts.deadline.min(Instant::now() + attempt);
        }
        let mut outcomes = match self.nodes.call(Retry::IfNotExecuted, timeouts, send).await {
            Ok(response) if response.results.len() == request.commands.len() => {
                response.results.into_iter().map(BatchOutcome::from).collect()
            }
            Err(error) if error.never_executed() => Vec::new(),
            _ => request.commands.iter().map(|_| BatchOutcome::Unknown).collect(),
        };
        outcomes.resize_with(commands.len(), || BatchOutcome::NotExecuted);
        outcomes
    }

    /// Resends a command that got no reply in its batch. `number` is the sequence number in the command's session tag.
    async fn retry(
        &self,
        command: Command,
        number: Option<SequenceNumber>,
        outcome: BatchOutcome,
    ) -> Result<Reply, Error> {
        let unknown = |why: String| Error::Unknown { message: format!("no reply in its batch, and {why}") };
        if matches!(outcome, BatchOutcome::NotExecuted) || command.op.is_read_only() {
            drop(number);
            return self.execute(Command { session: None, ..command }, ResultLimit::OnePage).await;
        }
        if !is_safe_to_repeat(&command) {
            return Err(unknown("it cannot be repeated without a session".to_owned()));
        }
        // A refusal of the second attempt says nothing about the first.
        match self.execute(command, ResultLimit::OnePage).await {
            Ok(Err(error)) if error.is_denial() || !error.never_executed() => {
                Err(unknown(format!("then: {error}")))
            }
            Err(error) if error.never_executed() => Err(unknown(format!("then: {error}"))),
            result => result,
        }
    }
}

fn is_safe_to_repeat(command: &Command) -> bool {
    command.session.is_some() || command.op.is_read_only()
}
