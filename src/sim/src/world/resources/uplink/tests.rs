use super::*;

/// The rate at which a byte takes a microsecond.
const RATE: u64 = 1_000_000;
const LARGE: usize = 1_000_000;
const BULK: StreamId = StreamId::of(1, Lane::Request(0));

/// A message that takes `bytes` on the wire.
fn outgoing(message: &'static str, stream: StreamId, bytes: usize) -> Outgoing<&'static str> {
    Outgoing { stream, message, kind: message, size: bytes - HEADER_BYTES, ready_at: 0, throttle_us: 0 }
}

/// Runs the uplink until it is idle. Returns when each queued message has left.
fn drain(uplink: &mut Uplink<&'static str>) -> BTreeMap<&'static str, usize> {
    let mut departures = BTreeMap::new();
    while let Some(now) = uplink.next_packet_at() {
        while let Some(packet) = uplink.next_packet(now) {
            departures.extend(packet.completes.map(|message| (message, packet.leaves_at as usize)));
        }
    }
    assert!(uplink.backlogs.values().all(|backlog| backlog.messages == 0 && backlog.bytes == 0));
    departures
}

/// How long a small message on `stream` waits for a large message that was sent just before.
fn wait_on(stream: StreamId) -> usize {
    let mut uplink = Uplink::new(RATE);
    uplink.send(0, outgoing("large", BULK, LARGE));
    uplink.send(0, outgoing("small", stream, 100));
    drain(&mut uplink)["small"] - 100
}

#[test]
fn an_ample_uplink_needs_no_event() {
    let mut uplink = Uplink::new(RATE);
    assert_eq!(uplink.send(0, outgoing("first", BULK, 100)), Admission::Leaves(100, "first"));
    assert_eq!(uplink.send(0, outgoing("second", BULK, 100)), Admission::Leaves(200, "second"));
    assert_eq!(uplink.next_packet_at(), None);
}

#[test]
fn a_small_message_waits_for_what_it_shares_with_a_large_one() {
    assert_eq!(wait_on(BULK), LARGE);
    assert_eq!(wait_on(StreamId::of(1, Lane::Request(1))), (SOCKET_FRAMES + 1) * FRAME_BYTES);
    assert_eq!(wait_on(StreamId::of(1, Lane::Response(0))), PACKET_BYTES);
    assert_eq!(wait_on(StreamId::of(2, Lane::Request(0))), PACKET_BYTES);
}

#[test]
fn peers_share_the_bandwidth_equally() {
    let mut uplink = Uplink::new(RATE);
    uplink.send(0, outgoing("first", BULK, LARGE));
    uplink.send(0, outgoing("second", StreamId::of(2, Lane::Request(0)), LARGE));
    let departures = drain(&mut uplink);
    assert!(departures["first"] >= 2 * LARGE - PACKET_BYTES);
    assert_eq!(departures["second"], 2 * LARGE);
}

#[test]
fn each_stream_has_its_own_throttle() {
    let mut uplink = Uplink::new(RATE);
    for (message, stream) in [("first", BULK), ("second", BULK), ("other", StreamId::of(1, Lane::Request(1)))]
    {
        uplink.send(0, Outgoing { throttle_us: 5000, ..outgoing(message, stream, 100) });
    }
    uplink.send(0, outgoing("unthrottled", BULK, 100));
    let expected = [("unthrottled", 100), ("first", 5100), ("other", 5200), ("second", 10_100)];
    assert_eq!(drain(&mut uplink), BTreeMap::from(expected));
}

#[test]
fn a_full_queue_drops_new_messages_but_leaves_other_lanes_some_room() {
    let mut uplink = Uplink::new(RATE);
    let other = StreamId::of(1, Lane::Response(1));
    assert_eq!(uplink.send(0, outgoing("all", BULK, PEER_QUEUE.bytes + HEADER_BYTES)), Admission::Queued);
    assert_eq!(uplink.send(0, outgoing("more", BULK, 100)), Admission::Dropped("more"));
    assert_eq!(uplink.send(0, outgoing("large", other, 2 * LARGE)), Admission::Dropped("large"));
    assert_eq!(uplink.send(0, outgoing("small", other, 100)), Admission::Queued);
}

#[test]
fn a_broken_connection_frees_the_uplink() {
    let mut uplink = Uplink::new(RATE);
    uplink.send(0, outgoing("lost", BULK, LARGE));
    uplink.send(0, outgoing("kept", StreamId::of(2, Lane::Request(0)), LARGE));
    assert_eq!(uplink.next_packet(0).map(|packet| packet.to), Some(1));
    uplink.disconnect(|peer| peer == 1);
    assert_eq!(drain(&mut uplink), BTreeMap::from([("kept", PACKET_BYTES + LARGE)]));
}

#[test]
fn a_lifted_throttle_frees_only_its_own_streams() {
    let mut uplink = Uplink::new(RATE);
    let other = StreamId::of(2, Lane::Request(0));
    for (message, stream) in [("first", BULK), ("second", BULK), ("other", other)] {
        uplink.send(0, Outgoing { throttle_us: 5000, ..outgoing(message, stream, 100) });
    }
    uplink.release(|peer, _| peer == 1);
    uplink.send(0, Outgoing { throttle_us: 1000, ..outgoing("later", BULK, 100) });
    let expected = [("first", 100), ("second", 200), ("later", 1100), ("other", 5100)];
    assert_eq!(drain(&mut uplink), BTreeMap::from(expected));
}

#[test]
fn only_a_slow_message_is_reported_and_only_in_whole_frames() {
    for (rate, expected) in [(RATE, vec![2 * FRAME_BYTES, FRAME_BYTES]), (4 * RATE, Vec::new())] {
        let mut uplink = Uplink::new(rate);
        uplink.send(0, outgoing("large", BULK, 4 * FRAME_BYTES));
        let mut reported = Vec::new();
        while let Some(now) = uplink.next_packet_at() {
            while let Some(packet) = uplink.next_packet(now) {
                reported.extend(packet.reports.map(|part| part.bytes));
            }
        }
        assert_eq!(reported, expected);
    }
}

#[test]
fn a_message_counts_as_queued_until_it_has_left() {
    for throttle_us in [0, 100_000] {
        let mut uplink = Uplink::new(RATE);
        uplink.send(0, Outgoing { throttle_us, ..outgoing("large", BULK, LARGE) });
        uplink.next_packet(0);
        assert!(uplink.queued(REPORT_AFTER_US - 1).is_empty());
        assert_eq!(uplink.queued(REPORT_AFTER_US), BTreeSet::from([BULK]));
        let left_at = drain(&mut uplink)["large"];
        assert!(uplink.queued(left_at as u64).is_empty());
    }
}

#[test]
fn a_throttle_passes_bytes_evenly() {
    let mut uplink = Uplink::new(RATE);
    uplink.send(0, Outgoing { throttle_us: 100_000, ..outgoing("slow", BULK, 100 + HEADER_BYTES) });
    let passed =
        [5000, 20_000, 50_000, 100_000].map(|now| uplink.take_paced(now).pop().map(|part| part.bytes));
    assert_eq!(passed, [None, Some(20), Some(30), None]);
}
