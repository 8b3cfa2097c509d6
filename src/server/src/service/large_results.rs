//! Makes a large result of the store wait for memory before the result is encoded.
//!
//! Every call gets its results through [`SharedService::query`] or [`SharedService::propose_command`], so the wait is
//! the same for every method and encoding. The [`Room`](crate::admission::result_queue::Room) goes into the call's
//! [`RoomSlot`], from which the code that sends the response takes it.

use consensusctl_client::proto::{Header, LARGE_RESULT, max_result_of};
use consensusctl_kv::{KeyValue, KvError, MAX_RESULT_BYTES, Response, TxnOpResponse, TxnResponse};
use futures_util::FutureExt as _;
use tonic::metadata::MetadataMap;

use super::SharedService;
use super::caller::Caller;
use crate::admission::connection_slots::ConnectionMemory;
use crate::admission::result_queue::RoomSlot;
use crate::api::errors::{ExecuteResult, store_error};

type Answer = (Response, Header);

pub(super) fn is_large((response, _): &Answer) -> bool {
    response.bytes() >= LARGE_RESULT
}

/// Whether a result would never find room. Only a process with little memory has a lower limit than the store.
fn is_too_large(bytes: usize, memory: &ConnectionMemory) -> bool {
    memory.max_result_bytes() < MAX_RESULT_BYTES && bytes > memory.max_result_bytes()
}

/// Waits for room for the `answer` to a read. An answer may take memory while it waits. So unless there is plenty, it is
/// dropped, and `read_again` produces another.
pub(super) async fn room_for_read<F: Future<Output = ExecuteResult>>(
    room_slot: Option<(&ConnectionMemory, &RoomSlot)>,
    mut answer: Answer,
    read_again: impl Fn() -> F,
) -> ExecuteResult {
    let Some((memory, slot)) = room_slot else { return Ok(answer) };
    let mut reserved_bytes = 0;
    loop {
        let bytes = answer.0.bytes();
        if bytes <= reserved_bytes {
            return Ok(answer);
        }
        drop(slot.take());
        if is_too_large(bytes, memory) {
            return Err(store_error(KvError::ResultTooLarge));
        }
        // The result may grow while it waits. If it outgrows its room, it gets twice as much, so that this loop ends.
        let ample = (bytes + bytes / 16).max(2 * reserved_bytes);
        reserved_bytes = ample.min(memory.max_result_bytes()).max(bytes);
        let mut reserving = Box::pin(memory.reserve(reserved_bytes));
        let (room, _held) = if let Some(reserved) = (&mut reserving).now_or_never() {
            reserved
        } else if let Some(_waiting) = memory.hold_if_plentiful(bytes) {
            reserving.await
        } else {
            drop(answer);
            let reserved = reserving.await;
            answer = read_again().await?;
            reserved
        };
        slot.put(room);
    }
}

impl SharedService {
    /// Waits for room for the `answer` to a write. A write cannot be repeated, so the answer is kept while it waits.
    pub(super) async fn room_for_write(
        &self,
        caller: &Caller,
        answer: Answer,
        metadata: &MetadataMap,
    ) -> ExecuteResult {
        let Some((memory, slot)) = caller.room_slot() else { return Ok(answer) };
        let bytes = answer.0.bytes();
        drop(slot.take());
        if is_too_large(bytes, memory) || max_result_of(metadata).is_some_and(|most| bytes > most) {
            return Err(store_error(KvError::ResultWithheld));
        }
        let own_bytes = if self.upstream.replica.as_ref().is_some_and(|replica| replica.writes_share_values())
        {
            count_keys(&answer.0) * KeyValue::SHARING_BYTES
        } else {
            bytes
        };
        let _waiting = memory.hold(own_bytes);
        // Other waiting writes hold memory that they free only after this turn, so the turn must not wait for memory.
        slot.put(memory.take_turn(bytes).await);
        Ok(answer)
    }
}

/// The number of key-value pairs in the response to a write.
fn count_keys(response: &Response) -> usize {
    match response {
        Response::DeleteRange(delete) => delete.prev_kvs.len(),
        Response::Txn(txn) => count_keys_in(txn),
        _ => 1,
    }
}

fn count_keys_in(txn: &TxnResponse) -> usize {
    let of = |response: &TxnOpResponse| match response {
        TxnOpResponse::Range(range) => range.kvs.len(),
        TxnOpResponse::Put(_) => 1,
        TxnOpResponse::DeleteRange(delete) => delete.prev_kvs.len(),
        TxnOpResponse::Txn(nested) => count_keys_in(nested),
    };
    txn.responses.iter().map(of).sum()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use consensusctl_core::NodeId;
    use consensusctl_kv::RangeResponse;

    use super::*;
    use crate::admission::connection_slots::ConnectionSlots;

    fn answer() -> Answer {
        let kvs = vec![KeyValue { value: vec![0; LARGE_RESULT].into(), ..KeyValue::default() }];
        let header = Header { cluster_id: 1, member_id: NodeId(1), epoch: 1 };
        (Response::Range(RangeResponse { kvs, ..RangeResponse::default() }), header)
    }

    #[tokio::test]
    async fn a_waiting_read_is_repeated_only_if_memory_is_scarce() {
        for is_scarce in [false, true] {
            let slots = ConnectionSlots::new(1);
            let connection = slots.take([127, 0, 0, 1].into()).await;
            let memory = connection.memory();
            let _others = memory.hold(if is_scarce { slots.limit() / 2 } else { 0 });
            let earlier_result = memory.take_turn(memory.max_result_bytes()).await;
            let is_repeated = Cell::new(false);
            let read_again = || {
                is_repeated.set(true);
                std::future::ready(Ok(answer()))
            };
            let slot = RoomSlot::default();
            let mut waiting = pin!(room_for_read(Some((&memory, &slot)), answer(), read_again));
            assert!(waiting.as_mut().now_or_never().is_none());
            drop(earlier_result);
            assert_eq!(waiting.await.unwrap().0, answer().0);
            assert_eq!(is_repeated.get(), is_scarce);
        }
    }
}
