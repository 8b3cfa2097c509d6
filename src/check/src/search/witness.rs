//! A possible order of the operations, as a hint for the search.
//!
//! A program that runs the store itself, such as the simulator, knows which operation created each revision. That is
//! not evidence: the checker judges only what clients saw. But finding an order that fits is the hard part of checking,
//! and verifying one is easy. So a witness suggests what to try first at a revision that no reply claims, and nothing
//! more: a correct witness saves the search, while a wrong or incomplete one costs steps but never changes a verdict.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_kv::{Op, Response};

use super::evidence::wrote;
use super::knowledge::Knowledge;
use super::run::Run;
use crate::passes::leases::end_of;

/// For each revision, the operation that is said to have created it.
#[derive(Clone, Debug, Default)]
pub struct Witness(BTreeMap<i64, Op>);

impl Witness {
    /// Records that `op` was executed and returned `response`.
    pub fn executed(&mut self, op: Op, response: &Response) {
        if wrote(response) {
            self.0.insert(response.revision(), op);
        }
    }

    /// Records that the end of a lease created `revision`.
    pub fn lease_ended(&mut self, revision: i64, lease: i64) {
        self.0.insert(revision, end_of(lease));
    }

    /// For each revision without a known writer: the candidate with the operation that the witness names. If several
    /// have the same operation, the latest that fits is used, because an operation that fits a gap in time fits every
    /// later gap.
    pub(crate) fn preferred(&self, run: &Run<'_>, knowledge: &Knowledge) -> BTreeMap<i64, usize> {
        let mut used = BTreeSet::new();
        let prefer = |gap: &i64| {
            let op = self.0.get(gap)?;
            let asks = |index: &&usize| run.operation(**index).op == *op && !used.contains(*index);
            let index = knowledge.candidates(*gap).iter().find(asks).copied()?;
            used.insert(index);
            Some((*gap, index))
        };
        knowledge.gaps.iter().filter_map(prefer).collect()
    }
}
