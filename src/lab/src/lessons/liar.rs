//! [`Liar`]: makes a node of any protocol lie to a client.
//!
//! Only BFT protocols have attacks. So this lie is told from outside, by a proxy in front of the node that changes its
//! answers. A client cannot tell such a proxy from a node that lies.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use consensusctl_core::NodeId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The size of the read buffer of the proxy that falsifies a node's responses, in bytes.
///
/// The proxy cannot replace a word that is split between two reads, so the buffer is much larger than any response in a
/// lesson.
const READ_BYTES: usize = 64 << 10;

/// A proxy that makes a node appear to lie, by replacing one word with another in the node's responses.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Liar {
    pub(super) node: NodeId,
    says: String,
    instead_of: String,
}

impl Liar {
    /// Checks that the replaced word and its replacement have the same nonzero length, so that the length prefixes in
    /// altered responses stay valid.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.says.is_empty() || self.says.len() != self.instead_of.len() {
            return Err("the two words of a liar must have the same length, greater than 0".to_owned());
        }
        Ok(())
    }

    /// Spawns this proxy on `tasks`, forwarding connections to the address `node`. Returns the address that the proxy
    /// listens on.
    pub(super) async fn start(self, node: String, tasks: &mut JoinSet<()>) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        tasks.spawn(async move {
            let mut relays = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                relays.spawn(relay(self.clone(), client, node.clone()));
            }
        });
        Ok(address)
    }

    fn falsify(&self, bytes: &mut [u8]) {
        for at in 0..bytes.len() {
            if bytes[at..].starts_with(self.instead_of.as_bytes()) {
                bytes[at..][..self.says.len()].copy_from_slice(self.says.as_bytes());
            }
        }
    }
}

async fn relay(liar: Liar, client: TcpStream, node: String) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_node, mut to_node) = TcpStream::connect(node).await?.into_split();
    let answers = async {
        let mut buffer = vec![0; READ_BYTES];
        while let length @ 1.. = from_node.read(&mut buffer).await? {
            liar.falsify(&mut buffer[..length]);
            to_client.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = answers => ended,
        ended = copy(&mut from_client, &mut to_node) => ended.map(drop),
    }
}
