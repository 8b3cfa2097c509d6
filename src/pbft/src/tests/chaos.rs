//! Random network faults, crashes and restarts. The simulator covers more, with real stores and disks; these tests are
//! faster.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng as _};

use super::cluster::Cluster;

struct Rng(ChaCha8Rng);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0.next_u64() % bound
    }

    fn one_in(&mut self, bound: u64) -> bool {
        self.below(bound) == 0
    }
}

/// Runs a random test of a cluster with `size` replicas, in which messages are lost, reordered and duplicated. At most
/// f replicas are down at a time.
fn run(size: u64, seed: u64) {
    let mut rng = Rng(ChaCha8Rng::seed_from_u64(seed));
    let mut cluster = Cluster::new(size);
    let mut counter = 0;
    let mut down = None;
    for _ in 0..400 {
        if rng.one_in(4) && counter < 40 {
            counter += 1;
            let request = cluster.sign(counter, &format!("c{counter}"));
            let to = 1 + rng.below(size);
            cluster.send(to, &request);
        }
        for _ in 0..rng.below(40) {
            let in_flight = cluster.network.len() as u64;
            if in_flight == 0 {
                break;
            }
            let at = if rng.one_in(3) { rng.below(in_flight) } else { 0 };
            let Some(envelope) = cluster.network.remove(at as usize) else { break };
            if rng.one_in(50) {
                let from = envelope.from;
                let to = envelope.to;
                let message = envelope.message.clone();
                cluster.inject(from, to, message);
            }
            if !rng.one_in(12) {
                cluster.deliver(envelope);
            }
        }
        match down {
            None if size >= 4 && rng.one_in(25) => {
                let victim = 1 + rng.below(size);
                cluster.crash(victim);
                down = Some(victim);
            }
            Some(victim) if rng.one_in(12) => {
                cluster.restart(victim);
                down = None;
            }
            _ => {}
        }
        if rng.one_in(3) {
            cluster.tick(rng.below(60));
        }
    }
    if let Some(victim) = down {
        cluster.restart(victim);
    }
    for number in 1..=counter {
        let request = cluster.sign(number, &format!("c{number}"));
        cluster.send_to_all(&request);
    }
    cluster.wait_until(&format!("the end of seed {seed} with {size} replicas"), |cluster| {
        let done = |id: &u64| cluster.is_active(*id) && cluster.executed(*id).len() as u64 == counter;
        cluster.ids().iter().all(done)
    });
    assert!((1..=counter).all(|number| cluster.answered(number) > (size as usize - 1) / 3));
    for id in cluster.ids() {
        assert_eq!(cluster.status(id).convicted, [], "all are honest: seed {seed} with {size} replicas");
    }
}

#[test]
fn network_faults_and_crashes_cause_delays_but_no_contradictions() {
    for seed in 0..60 {
        run(4, seed);
    }
    for seed in 0..8 {
        run(5, 1000 + seed);
        run(6, 2000 + seed);
        run(7, 3000 + seed);
    }
}

#[test]
fn equal_seeds_give_equal_runs() {
    let trace = |seed| {
        let mut rng = Rng(ChaCha8Rng::seed_from_u64(seed));
        let mut cluster = Cluster::new(4);
        for counter in 1..=20 {
            let request = cluster.sign(counter, "x");
            cluster.send(1 + rng.below(4), &request);
            cluster.advance(rng.below(100));
        }
        (1..=4).map(|id| (cluster.status(id), cluster.node(id).store.digest())).collect::<Vec<_>>()
    };
    assert_eq!(trace(1), trace(1));
}
