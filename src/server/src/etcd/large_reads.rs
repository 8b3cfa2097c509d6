//! Reads whose result is too large for one reply of the store. A [`PagedRead`] reads them at one revision, and each
//! page is admitted and authorized like any other read.
//!
//! | call | memory |
//! |---|---|
//! | `RangeStream` | a page |
//! | `Range` in the order of keys, on the fast path | a page, and more only while there is plenty |
//! | any other `Range`, and a `Txn` that only reads | the whole result: at most half of [the memory for calls](crate::limit_call_memory) |

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::{Header, ONE_PAGE};
use consensusctl_kv::{
    self as kv, KeyValue, KvError, Op, RangeRequest, RangeResponse, TxnOp, TxnOpResponse, TxnRequest,
    TxnResponse,
};
use consensusctl_kv::{AfterPageError, PagedRead};
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::stream_task::run_apart;
use crate::admission::connection_slots::{ConnectionSlots, HeldMemory};
use crate::api::errors::{ExecuteResult, malformed, mismatch, store_error, store_error_of};
use crate::service::SharedService;
use crate::service::caller::Caller;

/// The largest message that gRPC libraries and etcd accept, in bytes.
const MAX_RESPONSE_BYTES: usize = i32::MAX as usize;

/// How many of the largest pages fit into the memory for calls.
const PAGES_IN_CALL_MEMORY: usize = 16;

/// The size up to which a page is accepted however little memory there is, in bytes: twice the size of a usual page.
const ALWAYS_ALLOWED_PAGE_BYTES: usize = 4 << 20;

fn is_too_large(status: &Status) -> bool {
    matches!(store_error_of(status), Some(KvError::ResultTooLarge | KvError::SlotResultsTooLarge))
}

/// Whether a page of several keys takes too much of the memory for calls. That happens where large values follow small
/// ones, because the size of a page is guessed from the previous page.
fn is_oversized(page: &RangeResponse) -> bool {
    let share = ConnectionSlots::of_this_process().limit() / PAGES_IN_CALL_MEMORY;
    let bytes: usize = page.kvs.iter().map(KeyValue::bytes).sum();
    page.kvs.len() > 1 && bytes > share.max(ALWAYS_ALLOWED_PAGE_BYTES)
}

/// Whether a read that has failed with `status` is to be read in pages.
pub(crate) fn needs_pages(status: &Status, metadata: &MetadataMap) -> bool {
    is_too_large(status) && !metadata.contains_key(ONE_PAGE)
}

/// A range read whose result is too large for one reply of the store, and is therefore read page by page.
#[derive(Clone)]
pub(crate) struct LargeRead {
    service: Arc<SharedService>,
    caller: Caller,
    metadata: MetadataMap,
    paging: PagedRead,
    /// The header of the first page.
    header: Option<Header>,
}

impl LargeRead {
    pub(crate) fn new(
        request: pb::RangeRequest,
        service: &Arc<SharedService>,
        caller: &Caller,
        metadata: &MetadataMap,
    ) -> Result<Self, Status> {
        let serializable = request.serializable;
        let read = PagedRead::new(request.try_into().map_err(malformed)?, serializable);
        Ok(Self::of(read, service, caller, metadata))
    }

    fn of(paging: PagedRead, service: &Arc<SharedService>, caller: &Caller, metadata: &MetadataMap) -> Self {
        let service = Arc::clone(service);
        let caller = caller.clone().with_room_slot(None);
        let metadata = metadata.clone();
        Self { service, caller, metadata, paging, header: None }
    }

    /// Reads the next page. Returns `false` if there was none left.
    async fn advance(&mut self) -> Result<bool, Status> {
        while let Some(request) = self.paging.pages.request() {
            let op = Op::Range(request.clone());
            match self.service.query(&self.caller, &op, 0, self.paging.is_local(), &self.metadata).await {
                Ok((kv::Response::Range(page), header)) => {
                    if is_oversized(&page) && self.paging.pages.shrink() {
                        continue;
                    }
                    self.header.get_or_insert(header);
                    self.paging.on_page(page);
                    return Ok(true);
                }
                Ok((other, _)) => return Err(mismatch(&other)),
                Err(status) => match store_error_of(&status).map(|error| self.paging.on_error(error)) {
                    Some(AfterPageError::Retry) => {}
                    Some(AfterPageError::Overtaken) => {
                        return Err(Status::unavailable(
                            "a compaction has overtaken a read in pages: try again",
                        ));
                    }
                    Some(AfterPageError::Fail) | None => return Err(status),
                },
            }
        }
        Ok(false)
    }

    /// Reads the next page, and counts its memory, because the client may never ask for the page.
    async fn with_next_page(mut self) -> Result<(Self, Option<HeldMemory>), Status> {
        self.advance().await?;
        let held = self.caller.hold(self.paging.pages.bytes());
        Ok((self, held))
    }

    fn finish(self) -> (RangeResponse, Header) {
        (self.paging.pages.finish(), self.header.expect("a read has at least one page"))
    }

    /// Reads all pages, and adds their memory to `held`.
    async fn collect(&mut self, held: &mut HeldMemory) -> Result<(), Status> {
        // It takes as much again when it is encoded.
        let before = held.bytes();
        let most = (held.limit() / 2).min(MAX_RESPONSE_BYTES);
        while self.advance().await? {
            let bytes = before + self.paging.pages.bytes();
            if bytes > most {
                return Err(Status::resource_exhausted(format!(
                    "the result exceeds {} MiB, and would have to be held in memory as a whole: read less at once, or \
                     raise call_memory_bytes",
                    most >> 20
                )));
            }
            held.set(bytes);
        }
        Ok(())
    }

    /// Reads all remaining pages of the range, and returns the result as a single response.
    pub(crate) async fn whole(mut self) -> Result<pb::RangeResponse, Status> {
        let mut held = self.caller.begin_large_result()?;
        self.collect(&mut held).await?;
        let (range, header) = self.finish();
        Ok(header.range(range))
    }

    /// Streams the rest of the result as partial responses, which can be merged into one.
    ///
    /// Only the last of them has the fields other than the keys, such as the header.
    fn parts(self) -> impl Stream<Item = Result<pb::RangeResponse, Status>> + Send {
        stream::try_unfold(Some(self), |read| async {
            let Some(read) = read else { return Ok(None) };
            let (mut read, _held) = run_apart(read.with_next_page()).await?;
            if read.paging.pages.request().is_some() {
                return Ok(Some((part(read.paging.pages.take()), Some(read))));
            }
            let (rest, header) = read.finish();
            Ok(Some((header.range(rest), None)))
        })
    }

    /// Converts this read into the response stream of a `RangeStream` call. Fails unless the keys are requested in
    /// ascending order.
    pub(crate) fn stream(
        self,
    ) -> Result<BoxStream<'static, Result<pb::RangeStreamResponse, Status>>, Status> {
        if !self.paging.pages.is_in_order() {
            return Err(Status::unimplemented("RangeStream returns keys only in ascending order"));
        }
        Ok(self.parts().map_ok(|part| pb::RangeStreamResponse { range_response: Some(part) }).boxed())
    }

    /// Returns the length of the encoded response, and a stream of its bytes.
    ///
    /// gRPC sends the length first, so all pages are read before anything is sent. If memory is short, later pages are
    /// only measured, and are read again when the client is ready for them.
    pub(crate) async fn encode(
        mut self,
    ) -> Result<(usize, BoxStream<'static, Result<Bytes, Status>>), Status> {
        let encoded = |part: pb::RangeResponse| Bytes::from(part.encode_to_vec());
        if !self.paging.pages.is_in_order() {
            let whole = encoded(self.whole().await?);
            return Ok((whole.len(), stream::iter([Ok(whole)]).boxed()));
        }
        let mut kept = Vec::new();
        let mut length = 0;
        // The first page is always kept, because it determines the revision.
        while self.advance().await? {
            let bytes = encoded(part(self.paging.pages.take()));
            let mut held = self.caller.begin_large_result()?;
            length += bytes.len();
            held.set(bytes.len());
            let has_room = held.is_plentiful();
            kept.push((bytes, held));
            if !has_room {
                break;
            }
        }
        let mut rest = self.clone().parts().boxed();
        while let Some(part) = rest.try_next().await? {
            length += part.encoded_len();
            if length > MAX_RESPONSE_BYTES {
                return Err(Status::resource_exhausted(
                    "the result exceeds 2 GiB, the limit of gRPC: use RangeStream, or a limit",
                ));
            }
        }
        let kept = stream::iter(kept).map(|(bytes, _held)| Ok(bytes));
        Ok((length, kept.chain(self.parts().map_ok(encoded)).boxed()))
    }
}

fn part(kvs: Vec<KeyValue>) -> pb::RangeResponse {
    pb::RangeResponse { kvs: kvs.into_iter().map(Into::into).collect(), ..pb::RangeResponse::default() }
}

/// Executes a read-only transaction whose result is too large for one reply of the store.
///
/// A first pass only counts keys, which fixes the revision and the branches taken. Each range is then read separately
/// at that revision.
pub(crate) async fn read_txn(
    txn: TxnRequest,
    bytes: usize,
    serializable: bool,
    service: &Arc<SharedService>,
    caller: &Caller,
    metadata: &MetadataMap,
) -> ExecuteResult {
    let (mut response, header) =
        match service.query(caller, &Op::Txn(counting(txn.clone())), bytes, serializable, metadata).await? {
            (kv::Response::Txn(response), header) => (response, header),
            (other, _) => return Err(mismatch(&other)),
        };
    let revision = response.revision;
    let mut held = caller.begin_large_result()?;
    let mut scanned = 0;
    for (request, counted) in ranges(txn, &mut response) {
        // Filters may keep the result small, however often the store is read.
        if scanned > MAX_RESPONSE_BYTES {
            return Err(store_error(KvError::TooManyOps));
        }
        let mut read =
            LargeRead::of(PagedRead::as_of(revision, request, serializable), service, caller, metadata);
        read.collect(&mut held).await?;
        scanned += read.paging.pages.scanned();
        let (range, _) = read.finish();
        counted.kvs = range.kvs;
        counted.more = range.more;
    }
    Ok((kv::Response::Txn(response), header))
}

/// A copy of the transaction whose reads only count the keys.
fn counting(mut txn: TxnRequest) -> TxnRequest {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            TxnOp::Range(range) => range.count_only = true,
            TxnOp::Txn(nested) => *nested = counting(std::mem::take(nested)),
            TxnOp::Put(_) | TxnOp::DeleteRange(_) => {}
        }
    }
    txn
}

/// The reads that a transaction has executed, each with its response.
fn ranges(txn: TxnRequest, response: &mut TxnResponse) -> Vec<(RangeRequest, &mut RangeResponse)> {
    let ops = if response.succeeded { txn.success } else { txn.failure };
    let of = |pair| match pair {
        (TxnOp::Range(range), &mut TxnOpResponse::Range(ref mut response)) => vec![(range, response)],
        (TxnOp::Txn(nested), &mut TxnOpResponse::Txn(ref mut response)) => ranges(nested, response),
        _ => Vec::new(),
    };
    ops.into_iter().zip(&mut response.responses).flat_map(of).collect()
}
