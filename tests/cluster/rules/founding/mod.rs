//! No first start yields two histories.
//!
//! The cases are generated: each [`Way`] to start node 1, with each [`Directory`] and each kind of [`Peers`]. A cluster
//! that exists has one write, so a node that answers a linearizable read without that write has begun a second history.
//! CI runs the cases in which a wrong decision costs most, and `--ignored` runs all. Embedded nodes have their cases in
//! their own crate.

mod site;

use std::sync::Mutex;

use site::{Answer, Origin, Site, Way};

use crate::support::shell::Shell;
use crate::support::{eventually, is_installed};

/// How many cases run at once. They mostly wait.
const PARALLEL_CASES: usize = 6;

/// What node 1 finds on its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Directory {
    /// The node's host was set up again, with the same steps as the first time.
    Empty,
    /// The data directory is gone, but the host has its other files.
    Lost,
    /// The log is gone, but other files are there.
    Partial,
    /// It has the data of node 1 of another cluster.
    Foreign,
    Intact,
}

/// What the other members do when node 1 starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Peers {
    /// They have never run, and start now.
    New,
    Running,
    Down,
    /// The last is down, and all others have lost their disks. With node 1, those are a quorum.
    Empty,
}

#[derive(Clone, Copy, Debug)]
struct Case(Way, Directory, Peers);

impl Case {
    /// Whether nobody who knows of the cluster can be reached, and the node has no reason to wait for anybody: its marker is
    /// lost, or an operator has just restored its directory. A sole founder then begins, as in etcd.
    fn is_undecidable(self) -> bool {
        let Self(way, directory, peers) = self;
        let begins =
            directory == Directory::Empty || (directory, way.origin()) == (Directory::Lost, Origin::Etcdutl);
        matches!(way, Way::Grown(..)) && begins && matches!(peers, Peers::Down | Peers::Empty)
    }

    /// Whether the cluster must serve again without an operator, if all its other members kept their data.
    fn recovers(self) -> bool {
        match self {
            Self(_, _, Peers::New | Peers::Empty) | Self(_, Directory::Partial | Directory::Foreign, _) => {
                false
            }
            Self(_, Directory::Intact, _) => true,
            Self(way, Directory::Lost, _) => way.has_etcd_flags() && way.catches_up(),
            Self(way, Directory::Empty, _) => way.catches_up() && !self.is_undecidable(),
        }
    }

    fn run(self) {
        let Self(way, directory, peers) = self;
        let mut site = Site::new(way);
        let last = site.size();
        if peers != Peers::New {
            site.found();
            (1..=last).for_each(|id| site.stop(id));
        } else if directory != Directory::Empty {
            site.start_once(1);
        }
        // It keeps its ports, which the foreign data names.
        let mut other = Site::new(way);
        match directory {
            Directory::Empty => site.rebuild(1),
            Directory::Lost => site.remove_data(1),
            Directory::Partial => site.remove_log(1),
            Directory::Foreign => {
                other.found();
                (1..=last).for_each(|id| other.stop(id));
                site.take_data(1, &other);
            }
            Directory::Intact => {}
        }
        match peers {
            Peers::New | Peers::Running => (2..=last).for_each(|id| site.start(id)),
            Peers::Down => {}
            Peers::Empty => {
                (2..last).for_each(|id| site.rebuild(id));
                (2..last).for_each(|id| site.start(id));
            }
        }
        if peers == Peers::Running && way.origin() != Origin::Nothing {
            eventually("the peers have a leader", || (site.read(last) == Answer::Written).then_some(()));
        }
        site.start(1);

        if peers == Peers::New {
            return self.check_new_cluster(&mut site);
        }
        if self.is_undecidable() {
            eventually("it founds a cluster", || (site.read(1) == Answer::Empty).then_some(()));
        } else if way.is_ours() {
            assert_ne!(site.read(1), Answer::Empty, "it serves a second history");
        }
        if !way.is_ours() && self.is_undecidable() {
            return;
        }
        (2..=last).for_each(|id| site.start(id));
        if self.recovers() {
            eventually("it serves the write", || (site.read(1) == Answer::Written).then_some(()));
        } else if self.is_undecidable() && way.origin() != Origin::Nothing && peers == Peers::Empty {
            // The last of the old members has no quorum, so the restored cluster is the only one.
            assert_eq!([site.read(last), site.read(1)], [Answer::None, Answer::Empty]);
        } else if self.is_undecidable() {
            eventually("the second cluster ends", || (!site.running().contains(&1)).then_some(()));
            site.start(1);
            eventually("and does not start again", || (!site.running().contains(&1)).then_some(()));
        } else {
            eventually("one history at most", || (site.read(1) != Answer::Empty).then_some(()));
        }
    }

    /// A new cluster must begin, unless its first node is unusable or must never found one.
    fn check_new_cluster(self, site: &mut Site) {
        let Self(way, directory, _) = self;
        match directory {
            Directory::Empty | Directory::Intact if way != Way::Rejoin => {
                eventually("the cluster begins", || (site.read(1) == Answer::Empty).then_some(()));
            }
            _ => assert_ne!(site.read(1), Answer::Written, "it serves the data of another cluster"),
        }
    }
}

/// All combinations. Real etcd is the control for empty and intact directories. It is spared a quorum of empty founders,
/// with which it begins a second history.
fn all_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for way in Way::ALL {
        for directory in
            [Directory::Empty, Directory::Lost, Directory::Partial, Directory::Foreign, Directory::Intact]
        {
            for peers in [Peers::New, Peers::Running, Peers::Down, Peers::Empty] {
                let is_whole = matches!(directory, Directory::Empty | Directory::Intact);
                let case = Case(way, directory, peers);
                if way.is_ours() || is_whole && (peers != Peers::Empty || case.is_undecidable()) {
                    cases.push(case);
                }
            }
        }
    }
    cases
}

fn run(mut cases: Vec<Case>) {
    let has_etcd = is_installed("etcd", "etcd-server") && is_installed("etcdctl", "etcd-client");
    cases.retain(|case| has_etcd || !case.0.has_etcd_flags());
    let queue = Mutex::new(cases);
    let failed = Mutex::new(Vec::new());
    let next = || queue.lock().unwrap().pop();
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL_CASES {
            scope.spawn(|| {
                while let Some(case) = next() {
                    let thread = std::thread::Builder::new().name(format!("{case:?}"));
                    if thread.spawn(move || case.run()).unwrap().join().is_err() {
                        failed.lock().unwrap().push(case);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn empty_nodes_do_not_found_a_cluster_that_exists() {
    let is_sampled = |case: &Case| {
        matches!(
            case,
            Case(Way::Grown(..), Directory::Empty, Peers::Running | Peers::Down)
                | Case(Way::Grown(_, Origin::Nothing), Directory::Lost, Peers::Down)
                | Case(Way::Grown(_, Origin::Etcdutl), Directory::Lost, Peers::Empty)
                | Case(Way::Create(_), Directory::Empty, Peers::Empty)
        )
    };
    run(all_cases().into_iter().filter(is_sampled).collect());
}

#[test]
#[ignore = "takes several minutes"]
fn no_first_start_yields_two_histories() {
    run(all_cases());
}

#[test]
fn a_founders_marker_names_its_later_members_in_time() {
    if is_installed("etcdctl", "etcd-client") {
        Shell::new().follow(include_str!("witnesses.txt"));
    }
}

#[test]
fn a_new_id_does_not_replace_a_cluster_that_has_a_quorum() {
    for settings in ["PROTOCOL=raft", "PROTOCOL=pbft SIGNERS=--signed-by=old.toml"] {
        Shell::new().follow(&format!("= {settings}\n{}", include_str!("new_id.txt")));
    }
}

#[test]
fn editing_the_members_begins_no_second_history() {
    Shell::new().follow(include_str!("edited.txt"));
}

#[test]
fn a_pbft_replica_does_not_start_with_edited_members() {
    Shell::new().follow(include_str!("edited_pbft.txt"));
}

#[test]
fn an_interrupted_restore_begins_no_empty_cluster() {
    Shell::new().follow(include_str!("interrupted.txt"));
}
