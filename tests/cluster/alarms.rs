//! The size of the store is limited: alarms, compaction, and what an operator does about them.

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;

use crate::support::{Gateway, Lab, Mode, eventually, files};

/// Why `kv put` fails while the store is full.
const FULL: &str = "error: … refused: etcdserver: mvcc: database space exceeded\n\
                    hint: delete keys and run `kv compact`, or make room with `config set quota_bytes` or on the disks; then run `kv alarm disarm`";

/// Clusters with a quota of 1 MiB, and more settings.
fn labs(settings: &str) -> [Lab; 2] {
    [("raft", 3), ("pbft", 4)].map(|(protocol, nodes)| {
        let lab = Lab::of(protocol, nodes, Mode::InProcess);
        let config = std::fs::read_to_string(lab.config()).unwrap_or_default();
        assert!(std::fs::write(lab.config(), format!("quota_bytes = 1048576\n{settings}\n{config}")).is_ok());
        lab.start().ok();
        lab
    })
}

#[test]
fn a_full_store_refuses_new_data_until_there_is_space() {
    for lab in labs("") {
        let value = "v".repeat(100_000);
        eventually("the store is full", || {
            let put = lab.run(&["kv", "put", "old", &value]);
            (put.code != 0).then(|| put.fails(1, FULL))
        });
        lab.run(&["kv", "put", "new", "x"]).fails(1, FULL);
        let gateway = Gateway::start(&lab, &[]);
        for more in [&[][..], &["--endpoints", &gateway.address]] {
            let listed = lab.run(&[&["kv", "alarm", "list"], more].concat()).ok().stdout;
            assert_eq!(
                listed,
                "NOSPACE: the store has reached its quota or the disks are nearly full, so new data is refused\n"
            );
        }
        let status = lab.run(&["status"]).stdout;
        assert!(status.contains("the store has reached its quota"), "{status}");
        // Repairs do not wait for the end of the alarm.
        lab.run(&["member", "replace", "3", "--timeout", "60s"]).ok();
        lab.run(&["member", "recover", "2", "--timeout", "60s"]).ok();

        lab.run(&["kv", "del", "old"]).ok();
        lab.run(&["kv", "compact"]).ok();
        eventually("the alarm ends by itself", || {
            (lab.run(&["kv", "put", "new", "x"]).code == 0).then_some(())
        });
        assert_eq!(lab.run(&["kv", "alarm", "list"]).ok().stdout, "");
    }
}

#[tokio::test]
async fn the_alarm_about_lost_writes_is_disarmed_only_by_name() {
    let lab = Lab::up(1, Mode::InProcess);
    let mut maintenance = MaintenanceClient::connect(format!("http://{}", lab.address(1))).await.unwrap();
    let raise = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate.into(),
        alarm: pb::AlarmType::Corrupt.into(),
        member_id: 0,
    };
    maintenance.alarm(raise).await.unwrap();
    for more in [&[][..], &["--node", "0"]] {
        lab.run(&[&["kv", "alarm", "disarm"], more].concat())
            .fails(1, "error: the alarm CORRUPT stays: acknowledged writes may be lost, …\nhint: …");
    }
    assert_ne!(lab.run(&["kv", "put", "a", "1"]).code, 0);
    assert_eq!(lab.run(&["kv", "alarm", "disarm", "--corrupt"]).ok().stdout, "disarmed CORRUPT\n");
    lab.put("a", "1");
}

#[test]
fn old_revisions_are_compacted_automatically() {
    for lab in labs("keep_revisions = 10") {
        for number in 0..20 {
            lab.put("a", &number.to_string());
        }
        eventually("the first revision is gone", || {
            let old = lab.run(&["kv", "get", "a", "--revision", "2"]);
            (old.code != 0).then(|| {
                old.fails(
                    1,
                    "error: … refused: etcdserver: mvcc: required revision has been compacted\n\
                     hint: revisions before the last compaction are gone: name a newer one, or none",
                )
            })
        });
        assert_eq!(lab.run(&["kv", "get", "a", "--revision", "12"]).ok().stdout, "10\n");
    }
}

#[test]
fn a_node_lists_an_alarm_while_its_disk_is_full() {
    let lab = Lab::new(3, Mode::InProcess);
    // With larger segments, a busy machine needs too long to fill them.
    let config = std::fs::read_to_string(lab.config()).unwrap();
    std::fs::write(lab.config(), format!("segment_bytes = 2097152\n{config}")).unwrap();
    lab.start().ok();
    let address = lab.address(2);
    let alarms = || lab.run(&["kv", "alarm", "list", "--endpoints", &address]).ok().stdout;
    lab.run(&["disk", "2", "--full"]).ok();
    let value = "v".repeat(100_000);
    // The node notices it when the space that it has reserved for its log is used up.
    eventually("there is an alarm", || {
        lab.put("a", &value);
        (alarms() == "NOSPACE: the disk of node 2 is full\n").then_some(())
    });
    lab.run(&["disk", "all", "--heal"]).ok();
    eventually("the alarm has ended", || alarms().is_empty().then_some(()));
}

/// Replaces a value in the log of a node that is down. The checksums are right, as if the node had received it like
/// this.
fn change_log(lab: &Lab, node: u64, from: &str, to: &str) {
    let crc32c = |parts: &[&[u8]]| {
        let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
        for part in parts {
            digest.update(part);
        }
        (digest.finalize() as u32).to_le_bytes()
    };
    let segments = files(&lab.node_dir(node).join("wal"));
    let mut changed = 0;
    for path in segments {
        let mut segment = std::fs::read(&path).unwrap_or_default();
        // See docs/internals/wal-format.md.
        let salt = segment[32..48].to_vec();
        let mut at = 512;
        while segment[at..].starts_with(b"BTCH") {
            let payload = u32::from_le_bytes(segment[at + 24..at + 28].try_into().unwrap_or_default());
            let batch = &mut segment[at..at + (40 + payload as usize).next_multiple_of(8)];
            while let Some(place) = batch.windows(from.len()).position(|part| part == from.as_bytes()) {
                batch[place..place + to.len()].copy_from_slice(to.as_bytes());
                changed += 1;
            }
            let crc = crc32c(&[&salt, &batch[8..]]);
            batch[4..8].copy_from_slice(&crc);
            at += batch.len();
        }
        assert!(std::fs::write(&path, segment).is_ok());
    }
    assert!(changed > 0, "the value is in the log");
}

#[test]
fn a_node_with_wrong_data_is_found_and_serves_no_clients() {
    let lab = Lab::up(3, Mode::Processes);
    lab.put("a", "right");
    let third = lab.address(3);
    let read = || lab.run(&["kv", "get", "a", "--serializable", "--endpoints", &third, "--timeout", "1s"]);
    eventually("the node has the write", || (read().stdout == "right\n").then_some(()));
    lab.run(&["kill", "3"]).ok();
    change_log(&lab, 3, "right", "wrong");
    lab.run(&["cluster", "restart", "3"]);
    let alarms = || lab.run(&["kv", "alarm", "list"]).stdout;
    eventually("there is an alarm", || (alarms() == "CORRUPT: the state of node 3 is wrong\n").then_some(()));

    lab.run(&["kv", "alarm", "disarm", "--corrupt"])
        .fails(1, "error: the alarm CORRUPT stays: the state of node 3 is wrong\nhint: …");
    assert_ne!(read().code, 0);
    assert_eq!(crate::support::http(&third, "GET /health", &[], "").0, 503);
    lab.run(&["cluster", "restart", "3", "--timeout", "2s"]);
    assert_ne!(read().code, 0, "a restart does not help");
    assert_eq!(lab.get("a"), "right");

    lab.run(&["member", "recover", "3", "--yes"]).ok();
    eventually("the node serves again", || (read().stdout == "right\n").then_some(()));
    assert_eq!(alarms(), "");
}

/// Neither node is known to be wrong, so both stay in the protocol, and must refuse their clients themselves.
#[test]
fn two_nodes_that_differ_serve_no_clients_until_the_third_decides() {
    let lab = Lab::up(3, Mode::Processes);
    lab.put("a", "right");
    let read = |id| {
        lab.run(&["kv", "get", "a", "--serializable", "--endpoints", &lab.address(id), "--timeout", "1s"])
    };
    for id in 1..=3 {
        eventually("the node has the write", || (read(id).stdout == "right\n").then_some(()));
    }
    lab.run(&["kill", "2,3"]).ok();
    change_log(&lab, 3, "right", "wrong");
    lab.run(&["cluster", "restart", "3"]);
    for id in [1, 3] {
        let log = || std::fs::read_to_string(lab.log(id)).unwrap();
        eventually("the node notices the difference", || log().find("the node serves no clients"));
        let answer = read(id);
        assert_ne!(answer.code, 0, "node {id}: {answer:#?}");
        let file = lab.dir.path().join("wrong.backup");
        let saved = lab.run(&["backup", "save", file.to_str().unwrap(), "--from", &id.to_string()]);
        saved.fails(1, "error: …this node gives no snapshot: …");
    }

    lab.run(&["cluster", "restart", "2"]);
    eventually("the node that is right serves again", || (read(1).stdout == "right\n").then_some(()));
    assert_ne!(read(3).code, 0);
}
