//! The replicas of a real cluster: implements [`Replicas`] for [`ClientLinks`].

use std::time::Duration;

use consensusctl_core::transport::Wire;
use consensusctl_core::{Configuration, NodeId};
use tokio::time::sleep;

use super::driver::Replicas;
use crate::transport::ClientLinks;

/// How often to check the connections while something waits for them. This is short compared to the time that it takes
/// to order a command.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl<P: Wire> Replicas<P> for ClientLinks<P> {
    fn send(&self, to: NodeId, message: P::Message) {
        self.send(to, message);
    }

    fn set_members(&mut self, members: &Configuration) {
        for (id, member) in members.members().filter(|(_, member)| member.votes()) {
            if let Err(error) = self.connect(id, &member.address) {
                tracing::warn!("cannot connect to the new member {id}: {error}");
            }
        }
        self.retain(|id| members.is_voter(id));
    }

    fn connected_count(&self) -> usize {
        self.connected().len()
    }

    async fn changed(&self) {
        sleep(POLL_INTERVAL).await;
    }

    async fn drained(&self) {
        while self.is_sending() {
            sleep(POLL_INTERVAL).await;
        }
        // Messages that have left the queue still have to be written to the connection.
        sleep(POLL_INTERVAL).await;
    }
}
