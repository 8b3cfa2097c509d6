//! Reads of ranges in pages, with the [`PagedRead`] of real servers.
//!
//! As at a gateway, each page may come from another node. The model judges the whole result.

use std::sync::Arc;

use consensusctl_check::Consistency;
use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_kv::{
    AfterPageError, Command, Generator, KeyRange, KeyValue, KvError, Op, PagedRead, ROOT, RangeRequest,
    Reply, Response,
};

use super::{Asker, Kv};
use crate::world::World;
use crate::world::event::SimEvent;

/// At how many of a thousand ticks of a node a read in pages begins.
const READS_PER_MILLE: u64 = 60;

/// After how many requests a read is abandoned. Thousands of keys in tiny pages would take most of a run's time.
const MAX_REQUESTS: usize = 24;

/// A read in pages that is in progress.
#[derive(Debug)]
pub(super) struct Listing {
    request: RangeRequest,
    serializable: bool,
    read: PagedRead,
    /// The store's revision at the first page.
    revision: Option<i64>,
    /// The keys that were streamed to the caller before the last page.
    streamed: Vec<KeyValue>,
    /// Whether the next page needs a linearizable read.
    needs_quorum: bool,
    requests: usize,
}

impl Listing {
    /// Passes the `error` of a page on, and checks the reaction. Returns whether the read goes on.
    fn on_error(&mut self, error: KvError) -> CheckResult<bool> {
        let page_keys = |read: &PagedRead| read.pages.request().map_or(0, |page| page.limit);
        let keys = page_keys(&self.read);
        let shrinks = error == KvError::ResultTooLarge && keys > 1;
        let catches_up = error == KvError::FutureRevision && !self.serializable && !self.needs_quorum;
        self.needs_quorum |= catches_up;
        let expected = match error {
            _ if shrinks || catches_up => AfterPageError::Retry,
            KvError::Compacted if self.request.revision <= 0 => AfterPageError::Overtaken,
            _ => AfterPageError::Fail,
        };
        let found = self.read.on_error(error);
        let next = page_keys(&self.read);
        if found != expected || (shrinks && !(1..keys).contains(&next)) {
            let detail = format!("{error:?} for a page of {keys} keys leads to {found:?}, with {next} keys");
            return Err(Violation::new("pages-form-one-read", detail));
        }
        Ok(found == AfterPageError::Retry)
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Sometimes lets a program at node `n` begin to read a random range in pages.
    pub(super) fn list_keys(&mut self, n: usize) -> CheckResult {
        let revision = self.store(n).revision();
        let rng = &mut self.workload.programs[n].rng;
        let is_wanted = self.progress.calm.is_none() && self.workload.settings.steady_mix.is_none();
        if !is_wanted || !rng.chance(READS_PER_MILLE) {
            return Ok(());
        }
        let generator =
            Generator { keys: Arc::clone(&self.workload.settings.keys), revision, ..Generator::default() };
        let mut request =
            RangeRequest { limit: *rng.pick(&[0, 0, 1, 3, 15, 16, 17, 40]), ..generator.range(rng) };
        if rng.chance(300) {
            request = RangeRequest { limit: request.limit, ..RangeRequest::default() };
        }
        if request.key.is_empty() || rng.chance(700) {
            request.key = KeyRange::ALL.key;
            request.range_end = KeyRange::ALL.range_end;
        }
        let serializable = rng.chance(200);
        let listing = Listing {
            read: PagedRead::new(request.clone(), serializable),
            request,
            serializable,
            revision: None,
            streamed: Vec::new(),
            needs_quorum: !serializable,
            requests: 0,
        };
        self.request_page(n, Box::new(listing))
    }

    /// Requests the next page for the program at node `n`. After the last page, hands the result to the oracle.
    fn request_page(&mut self, n: usize, mut listing: Box<Listing>) -> CheckResult {
        let Some(page) = listing.read.pages.request().cloned() else {
            let Listing { request, read, revision, streamed, .. } = *listing;
            let mut response = read.pages.finish();
            response.kvs.splice(..0, streamed);
            self.workload.answers.listed(revision.expect("a read has at least one page"), request, response);
            return Ok(());
        };
        let consistency =
            if listing.needs_quorum { Consistency::Linearizable } else { Consistency::Serializable };
        if listing.read.is_local() == listing.needs_quorum {
            return Err(Violation::new(
                "pages-form-one-read",
                format!("the read of a page is not {consistency:?}"),
            ));
        }
        listing.requests += 1;
        if listing.requests > MAX_REQUESTS {
            return Ok(());
        }
        let programs = &mut self.workload.programs[n];
        let other = programs.rng.below(self.nodes.len() as u64) as usize;
        let node = if self.nodes[other].byzantine || self.nodes[other].replica.is_none() { n } else { other };
        let delay = *programs.rng.pick(&[0, 0, 20_000, 300_000]);
        let caller = programs.ask(n, Asker::Lister(listing));
        let command = Command { session: None, op: Op::Range(page) };
        let request = Self::request_for(self.credential(node, ROOT, None), command, Some(consistency));
        self.queue.at(self.now + delay, SimEvent::request(node, caller, request));
        Ok(())
    }

    /// Handles the `reply` to the request for a page. The program at node `n` gives up if there is no reply.
    pub(super) fn on_page(
        &mut self,
        n: usize,
        mut listing: Box<Listing>,
        reply: Option<Reply>,
    ) -> CheckResult {
        match reply {
            Some(Ok(Response::Range(page))) => {
                listing.revision.get_or_insert(page.revision);
                listing.needs_quorum = false;
                listing.read.on_page(page);
                if self.workload.programs[n].rng.chance(500) {
                    listing.streamed.extend(listing.read.pages.take());
                }
            }
            Some(Err(error)) if listing.on_error(error)? => {}
            _ => return Ok(()),
        }
        self.request_page(n, listing)
    }
}
