//! The network between nodes.

mod codec;
pub mod log_throttle;
pub mod spans;
pub mod tls;
pub mod transport;

pub use codec::ProstCodec;
