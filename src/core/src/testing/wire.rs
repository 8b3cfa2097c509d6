//! The encoding of the toy protocol's messages: all use one protobuf message.

use bytes::{Buf, BufMut, Bytes};
use prost::Message as _;

use super::{Toy, ToyMessage};
use crate::transport::{Lane, Malformed, Wire};

const ASK: usize = 0;
const TELL: usize = 1;

#[derive(Clone, PartialEq, prost::Message)]
struct ProtoMessage {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(bytes = "bytes", tag = "2")]
    payload: Bytes,
}

impl Wire for Toy {
    const SERVICE: &'static str = "consensusctl.toy.v1.ToyService";
    const LANES: &'static [&'static str] = &["Ask", "Tell"];
    const CLIENT_LANES: &'static [usize] = &[ASK];

    fn lane(message: &ToyMessage) -> Lane {
        match message {
            ToyMessage::Ask { .. } => Lane::Request(ASK),
            ToyMessage::Answer { .. } => Lane::Response(ASK),
            ToyMessage::Tell { .. } => Lane::Request(TELL),
        }
    }

    /// Uses the message's number divided by 1000 as its incarnation; `None` for numbers below 1000.
    fn incarnation(message: &ToyMessage) -> Option<u64> {
        Some(message.number() / 1000).filter(|thousands| *thousands > 0)
    }

    fn encode(message: ToyMessage, buf: &mut impl BufMut) {
        let number = message.number();
        let payload = if let ToyMessage::Ask { payload, .. } = message { payload } else { Bytes::new() };
        ProtoMessage { number, payload }.encode_raw(buf);
    }

    fn decode(lane: Lane, buf: impl Buf) -> Result<ToyMessage, Malformed> {
        let ProtoMessage { number, payload } = ProtoMessage::decode(buf)?;
        match lane {
            Lane::Request(ASK) => Ok(ToyMessage::Ask { number, payload }),
            Lane::Response(ASK) => Ok(ToyMessage::Answer { number }),
            Lane::Request(TELL) => Ok(ToyMessage::Tell { number }),
            _ => Err(Malformed::Value { field: "number", why: "arrived on a lane that carries no messages" }),
        }
    }
}
