//! [`Probation`]: limits the processor time that one address can waste.
//!
//! A limit for each connection is no obstacle to someone who opens a thousand. So all connections from one address, its
//! [`Source`], have a common record of *offences*: connections that ended without a successful call, and floods of frames. A
//! source with many recent offences is *suspect*.
//!
//! Clients may share their address with an attacker, so no connection is refused. Instead, each connection is on probation until it
//! has behaved like a client. The connections of a suspect source that are on probation share a small part of a core: after
//! each piece of work, a connection rests for so long that all of them together stay within this part. They may
//! make only a few calls at once.
//!
//! An attacker who makes valid calls and waits for their answers is a client. Clients [take turns](super::turns).

use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// One offence is forgiven in this time. Health checks that only connect, and misconfigured nodes, come less often.
const FORGIVEN: Duration = Duration::from_millis(100);
/// With this many offences on its record, a source is suspect.
const SUSPECT: u32 = 50;
/// No more are recorded, so that a suspicion ends three seconds after the attack.
const MAX_OFFENCES: u32 = 80;

/// The connections that are throttled get one of this many parts of a core.
const PARTS: u32 = 50;
/// The longest rest. It is also how long it can take to notice that the other end has gone.
const MAX_REST: Duration = Duration::from_secs(1);
/// The longest rest before a connection is opened. Members and the operator have it, too, because they are not known by then.
const MAX_FIRST_REST: Duration = Duration::from_millis(300);

/// Roughly what it costs to open a connection with TLS.
const OPENING: Duration = Duration::from_micros(500);

/// A connection that never waits for answers passes its probation with this many successful calls.
const MANY_CALLS: u32 = 128;

/// The record of all connections from one address.
#[derive(Debug, Default)]
pub(super) struct Source {
    /// When all of its offences will be forgiven.
    forgiven_at: Mutex<Option<Instant>>,
    /// Has a clone for each connection that rests.
    resting: Arc<()>,
}

impl Source {
    /// The address that stands for a caller. With IPv6, one host usually has a whole /64.
    pub(super) fn address(caller: IpAddr) -> IpAddr {
        match caller.to_canonical() {
            IpAddr::V6(caller) => Ipv6Addr::from_bits(caller.to_bits() >> 64 << 64).into(),
            caller @ IpAddr::V4(_) => caller,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.forgiven_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn offend(&self, now: Instant) {
        let mut forgiven_at = self.lock();
        let later = forgiven_at.map_or(now, |at| at.max(now)) + FORGIVEN;
        *forgiven_at = Some(later.min(now + FORGIVEN * MAX_OFFENCES));
    }

    fn is_suspect(&self, now: Instant) -> bool {
        self.lock().is_some_and(|at| at >= now + FORGIVEN * SUSPECT)
    }

    /// How long a connection has to rest after this much work. The more of them rest, the smaller is the share of each.
    fn rest_after(&self, work: Duration) -> Duration {
        work.saturating_mul(PARTS).saturating_mul(Arc::strong_count(&self.resting) as u32)
    }
}

/// Whether a connection has behaved like a client. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct Probation {
    source: Arc<Source>,
    /// Its successful calls while on probation.
    served: AtomicU32,
    is_passed: AtomicBool,
}

impl Probation {
    pub(super) fn new(source: Arc<Source>) -> Self {
        Self { source, served: AtomicU32::new(0), is_passed: AtomicBool::new(false) }
    }

    /// A number that grows with the connections from the same address.
    pub(super) fn crowd(&self) -> usize {
        Arc::strong_count(&self.source)
    }

    fn is_passed(&self) -> bool {
        self.is_passed.load(Relaxed)
    }

    pub(super) fn pass(&self) {
        self.is_passed.store(true, Relaxed);
    }

    /// Notes a successful call.
    pub(super) fn served(&self) {
        if !self.is_passed() && self.served.fetch_add(1, Relaxed) >= MANY_CALLS {
            self.pass();
        }
    }

    /// Notes that there is nothing to read: the caller waits.
    pub(super) fn waits(&self) {
        if self.served.load(Relaxed) > 0 {
            self.pass();
        }
    }

    /// Notes an offence, after which the probation begins again.
    pub(super) fn offend(&self) {
        self.served.store(0, Relaxed);
        self.is_passed.store(false, Relaxed);
        self.source.offend(Instant::now());
    }

    /// Whether the connection has to rest after its work.
    pub(super) fn is_throttled(&self) -> bool {
        !self.is_passed() && self.source.is_suspect(Instant::now())
    }

    /// Waits until the connection may be opened, or one of its first calls may begin.
    pub(super) async fn admit(&self) {
        if self.is_throttled() {
            self.rest_for(self.source.rest_after(OPENING).min(MAX_FIRST_REST)).await;
        }
    }

    /// The rest after this much work.
    pub(super) fn rest(&self, work: Duration) -> impl Future<Output = ()> + use<> {
        self.rest_for(self.source.rest_after(work).min(MAX_REST))
    }

    fn rest_for(&self, time: Duration) -> impl Future<Output = ()> + use<> {
        let (resting, end) = (Arc::clone(&self.source.resting), sleep(time));
        async move {
            end.await;
            drop(resting);
        }
    }
}

impl Drop for Probation {
    fn drop(&mut self) {
        if !self.is_passed() && self.served.load(Relaxed) == 0 {
            self.offend();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_offences_make_a_source_suspect_and_not_for_long() {
        let (source, mut now) = (Source::default(), Instant::now());
        for _ in 0..1000 {
            now += FORGIVEN;
            source.offend(now);
        }
        assert!(!source.is_suspect(now));
        (0..1000).for_each(|_| source.offend(now));
        assert!(source.is_suspect(now) && !source.is_suspect(now + Duration::from_secs(4)));
    }

    #[tokio::test]
    async fn a_client_is_not_throttled_with_the_strangers_at_its_address() {
        let source = Arc::new(Source::default());
        source.offend(Instant::now() + Duration::from_hours(1));
        let [client, stranger] = [(); 2].map(|()| Probation::new(Arc::clone(&source)));
        client.served();
        assert!(client.is_throttled(), "it may be flooding the port with calls");
        client.waits();
        stranger.waits();
        assert!(!client.is_throttled() && stranger.is_throttled());
        let alone = source.rest_after(OPENING);
        let _rests = [(); 9].map(|()| stranger.rest(OPENING));
        assert_eq!(source.rest_after(OPENING), alone * 10);
        client.offend();
        assert!(client.is_throttled());
    }

    #[test]
    fn an_ipv6_network_is_one_source() {
        let of = |caller: &str| Source::address(caller.parse().unwrap()).to_string();
        assert_eq!([of("2001:db8::1:2:3:4"), of("::ffff:192.0.2.1")], ["2001:db8::", "192.0.2.1"]);
    }
}
