use consensusctl_embed::Protocol;
use consensusctl_embed::sim::{self, Rng, Simulated};

use crate::v1::Query;
use crate::v2::{Command, Queue};

impl Simulated for Queue {
    fn draw_command(rng: &mut Rng) -> Command {
        match rng.below(4) {
            0 => Command::Push(rng.below(100).to_string()),
            1 => Command::PushUrgent(rng.below(100).to_string()),
            _ => Command::Pop,
        }
    }

    fn draw_query(_: &mut Rng) -> Query {
        Query::Length
    }
}

#[test]
fn the_queue_passes_a_simulated_run() {
    let seed = 1;
    sim::run::<Queue>(Protocol::Raft, seed).unwrap();
    sim::run::<Queue>(Protocol::Pbft, seed).unwrap();
}
