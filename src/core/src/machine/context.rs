//! [`Context`]: what the engine and a state machine tell each other while a slot is applied.

use bytes::Bytes;

use super::ClientTable;
use crate::{Encode, RequestId};

/// What the engine knows while a command is applied.
#[derive(Debug)]
pub struct Context<'a> {
    /// The table of the requests that were applied before this command. A command that takes a snapshot must include
    /// this table.
    pub clients: &'a mut ClientTable,
    /// The total size of the replies to earlier commands in the current slot, in bytes.
    ///
    /// Always zero if replicas do not store their replies.
    pub reply_bytes: usize,
    /// The part of `reply_bytes` that was withheld, and so takes no memory.
    pub withheld_bytes: usize,
    /// Set by a state machine that withholds a reply which is too large to be kept: the size of the reply's encoding.
    /// The machine returns an error instead, but the replicated state is the same as with the reply.
    pub withholds: Option<usize>,
}

impl<'a> Context<'a> {
    /// The context of a slot's first command.
    pub fn new(clients: &'a mut ClientTable) -> Self {
        Self { clients, reply_bytes: 0, withheld_bytes: 0, withholds: None }
    }

    /// Marks a new request as applied. Returns the encoding of its reply, if replies are kept and this one was not
    /// withheld.
    pub fn record(&mut self, id: RequestId, reply: &impl Encode) -> Option<Bytes> {
        let withheld = self.withholds.take();
        self.clients.record(id, || {
            if let Some(bytes) = withheld {
                self.reply_bytes += bytes;
                self.withheld_bytes += bytes;
                return None;
            }
            let encoded = reply.to_bytes();
            self.reply_bytes += encoded.len();
            Some(encoded)
        })
    }
}
