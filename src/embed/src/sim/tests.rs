#![expect(clippy::disallowed_types, reason = "users' types contain hash maps")]

use std::cell::Cell;
use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    IteratesHashMap,
    ReadsClock,
    UsesSkippedField,
    WritesUnreadableState,
    RepliesUnreadably,
    CommandPanics,
    QueryPanics,
    CreatesMoney,
}

thread_local! {
    static MISTAKE: Cell<Option<Mistake>> = const { Cell::new(None) };
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Bank {
    accounts: HashMap<u64, i64>,
    note: u64,
    marks: Vec<Option<()>>,
    #[serde(skip)]
    transfers: u64,
}

impl StateMachine for Bank {
    /// Moves one coin from one account to another.
    type Command = (u64, u64);
    type Query = u64;
    type Reply = (i64, Option<()>);

    fn apply(&mut self, (from, to): (u64, u64)) -> Self::Reply {
        *self.accounts.entry(from).or_default() -= 1;
        *self.accounts.entry(to).or_default() += 1;
        self.transfers += 1;
        match MISTAKE.get().filter(|_| from == to) {
            Some(Mistake::IteratesHashMap) => {
                self.note = self.accounts.keys().fold(0, |all, id| all * 8 + id);
            }
            Some(Mistake::ReadsClock) => self.note = wall_clock().as_secs(),
            Some(Mistake::UsesSkippedField) => self.note = self.transfers,
            Some(Mistake::WritesUnreadableState) => self.marks.push(Some(())),
            Some(Mistake::RepliesUnreadably) => return (0, Some(())),
            Some(Mistake::CommandPanics) => panic!("the same account twice"),
            Some(Mistake::CreatesMoney) => *self.accounts.entry(to).or_default() += 1,
            Some(Mistake::QueryPanics) | None => {}
        }
        (self.accounts[&from], None)
    }

    fn query(&self, id: u64) -> Self::Reply {
        assert!(id > 0 || MISTAKE.get() != Some(Mistake::QueryPanics), "account 0");
        (self.accounts.get(&id).copied().unwrap_or_default(), None)
    }
}

impl Simulated for Bank {
    fn draw_command(rng: &mut Rng) -> (u64, u64) {
        (rng.below(8), rng.below(8))
    }

    fn draw_query(rng: &mut Rng) -> u64 {
        rng.below(8)
    }

    fn check(&self) -> Result<(), String> {
        let total: i64 = self.accounts.values().sum();
        if total == 0 { Ok(()) } else { Err(format!("the accounts add up to {total}")) }
    }
}

#[test]
fn each_mistake_is_called_by_its_name() {
    let cases = [
        (Mistake::IteratesHashMap, "determinism", "the order of a `HashMap`"),
        (Mistake::ReadsClock, "determinism", "a clock"),
        (Mistake::UsesSkippedField, "serialization", "`#[serde(skip)]` field"),
        (Mistake::WritesUnreadableState, "serialization", "the state does not read back"),
        (Mistake::RepliesUnreadably, "serialization", "the reply to command"),
        (Mistake::CommandPanics, "panic", "panics: the same account twice"),
        (Mistake::QueryPanics, "panic", "`0`, panics: account 0"),
        (Mistake::CreatesMoney, "invariant", "the accounts add up to 1"),
    ];
    std::thread::scope(|scope| {
        for (mistake, name, detail) in cases {
            scope.spawn(move || {
                MISTAKE.set(Some(mistake));
                let symptom = || Err(Violation::new("agreement", String::new()));
                let violation = check_all::<Bank>(1, symptom).unwrap_err();
                assert!(
                    violation.name == name && violation.detail.contains(detail),
                    "{mistake:?}: {violation:?}"
                );
            });
        }
    });
}

#[test]
fn a_violation_that_only_the_cluster_shows_is_reported() {
    let violation = check_all::<Bank>(1, || Err(Violation::new("agreement", String::new()))).unwrap_err();
    assert_eq!(violation.name, "agreement");
}

#[test]
fn a_hash_map_in_the_state_is_no_mistake() {
    run::<Bank>(Protocol::Pbft, 1).unwrap();
}
