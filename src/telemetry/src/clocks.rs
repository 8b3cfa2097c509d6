//! [`Clocks`]: aligns the events of several nodes on one timeline.

use std::collections::BTreeMap;

use super::event::{Event, EventKind, MessageKey, Place};

/// The maximum number of send or receive events that are kept while waiting for the matching event from the message's
/// other end.
///
/// Beyond this limit, the oldest are dropped.
const MAX_UNPAIRED: usize = 16_384;

/// What the messages of a cluster show about the differences between its nodes' clocks.
///
/// A message cannot arrive before it was sent. For each link, the fastest message so far therefore limits how far the
/// receiver's clock can be behind the sender's. The offsets are the smallest corrections that respect all of these
/// limits: a system of difference constraints, solved with the Bellman-Ford algorithm. On a single machine, the offsets
/// are usually zero.
#[derive(Clone, Debug, Default)]
pub struct Clocks {
    /// When messages were sent, by sender, receiver and id.
    sent: BTreeMap<MessageKey, u64>,
    /// The arrival time of each message whose send event has not been seen yet.
    arrived: BTreeMap<MessageKey, u64>,
    /// For each sender and receiver, the shortest time that a message took by their clocks. Negative if the receiver's
    /// clock is behind.
    fastest: BTreeMap<(Place, Place), i64>,
    /// The clock correction to add to the timestamps of each node or client, in microseconds.
    offsets: BTreeMap<Place, i64>,
}

impl Clocks {
    /// Corrects the timestamps of `events` for the offsets between the nodes' clocks, and sorts the events by time.
    ///
    /// The offsets are first updated from these events, so that no message appears to arrive before it was sent.
    pub fn align(&mut self, events: &mut [Event]) {
        let mut changed = false;
        for event in &*events {
            changed |= self.learn(event);
        }
        if changed {
            self.solve();
        }
        for event in &mut *events {
            let offset = self.offsets.get(&event.place).copied().unwrap_or_default();
            event.at_us = event.at_us.saturating_add_signed(offset);
        }
        events.sort_by_key(|event| event.at_us);
    }

    /// Returns a lower bound on how far each participant's clock is ahead of the slowest clock, in microseconds.
    ///
    /// Participants from which no message has arrived are omitted.
    pub fn leads(&self) -> BTreeMap<Place, u64> {
        self.offsets.iter().map(|(place, offset)| (*place, offset.unsigned_abs())).collect()
    }

    /// Pairs a send or receive event with its counterpart, to measure the message's apparent transit time.
    ///
    /// The shortest transit time on a link bounds the difference between the clocks at its two ends. Returns whether
    /// such a bound has changed.
    fn learn(&mut self, event: &Event) -> bool {
        let Some(key) = event.message_key().filter(|_| !event.is_loss()) else { return false };
        let at = event.at_us;
        let (sent, arrived) = match event.kind() {
            EventKind::Send => {
                let arrived = self.arrived.remove(&key);
                if arrived.is_none() {
                    self.sent.insert(key, at);
                }
                (Some(at), arrived)
            }
            EventKind::Receive => {
                let sent = self.sent.remove(&key);
                if sent.is_none() {
                    self.arrived.insert(key, at);
                }
                (sent, Some(at))
            }
            _ => return false,
        };
        for waiting in [&mut self.sent, &mut self.arrived] {
            if waiting.len() > MAX_UNPAIRED {
                let newest = waiting.values().copied().max().unwrap_or_default();
                let oldest = waiting.values().copied().min().unwrap_or_default();
                waiting.retain(|_, at| *at > oldest.midpoint(newest));
            }
        }
        let (Some(sent), Some(arrived)) = (sent, arrived) else { return false };
        // A lying node can report any time.
        let took = (arrived as i64).saturating_sub(sent as i64);
        let fastest = self.fastest.entry((key.from, key.to)).or_insert(i64::MAX);
        let is_faster = took < *fastest;
        *fastest = took.min(*fastest);
        is_faster
    }

    /// Recomputes the nodes' clock offsets so that no message appears to arrive before it was sent.
    ///
    /// Offsets start at zero, and are lowered until `offset(sender) <= offset(receiver) + fastest` holds on every link.
    /// `fastest` is the link's smallest observed difference between a receive time and its send time.
    fn solve(&mut self) {
        self.offsets.clear();
        for _ in 0..=self.fastest.len() {
            let mut changed = false;
            for ((from, to), fastest) in &self.fastest {
                let most = self.offsets.get(to).copied().unwrap_or_default().saturating_add(*fastest);
                let offset = self.offsets.entry(*from).or_default();
                if *offset > most {
                    *offset = most;
                    changed = true;
                }
            }
            if !changed {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Fact;
    use crate::event::tests::{N1, N2, N3, message};

    /// Creates the send and receive events of one message. `sent` is by the sender's clock, and `arrived` by the
    /// receiver's.
    fn pair(from: Place, to: Place, id: u64, sent: u64, arrived: u64) -> [Event; 2] {
        [
            Event::new(sent, from, Fact::Send(message("", to, id))),
            Event::new(arrived, to, Fact::Receive(message("", from, id))),
        ]
    }

    fn runs_backwards(events: &[Event]) -> bool {
        events.iter().filter(|event| event.kind() == EventKind::Send).any(|sent| {
            events.iter().any(|event| {
                event.kind() == EventKind::Receive
                    && event.message_key() == sent.message_key()
                    && event.at_us < sent.at_us
            })
        })
    }

    #[test]
    fn clocks_that_agree_are_left_alone() {
        let mut events = [pair(N1, N2, 1, 1000, 1100), pair(N2, N1, 2, 1200, 1250)].concat();
        let before = events.clone();
        Clocks::default().align(&mut events);
        assert_eq!(events, before);
    }

    #[test]
    fn no_message_arrives_before_it_was_sent() {
        // n2 is 5 ms behind n1, and n3 is 20 ms ahead.
        let mut events = [
            pair(N1, N2, 1, 100_000, 95_100),
            pair(N2, N3, 2, 95_200, 120_300),
            pair(N3, N1, 3, 120_400, 100_450),
        ]
        .concat();
        assert!(runs_backwards(&events));
        let mut clocks = Clocks::default();
        clocks.align(&mut events);
        assert!(!runs_backwards(&events), "{events:?}");
        assert!(events.is_sorted_by_key(|event| event.at_us));
        assert_eq!(clocks.leads(), BTreeMap::from([(N1, 4900), (N2, 0), (N3, 24_850)]));

        // Later events are corrected in the same way, even if the ends of a message come one after the other.
        let [sent, arrived] = pair(N1, N2, 4, 200_000, 195_150);
        let mut first = [sent];
        let mut second = [arrived];
        clocks.align(&mut first);
        clocks.align(&mut second);
        assert!(!runs_backwards(&[first, second].concat()));
    }

    #[test]
    fn messages_whose_other_end_is_missing_are_forgotten() {
        let mut clocks = Clocks::default();
        for id in 0..3 * MAX_UNPAIRED as u64 {
            clocks.align(&mut [Event::new(id, N1, Fact::Send(message("", N2, id)))]);
        }
        assert!(clocks.sent.len() <= MAX_UNPAIRED);
    }
}
