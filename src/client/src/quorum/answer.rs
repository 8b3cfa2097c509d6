//! [`Answer`]: extracts the answer to a call from the store's reply.

use consensusctl_kv::{
    AlarmResponse, AuthResponse, CompactionResponse, DeleteRangeResponse, LeaseResponse, MembershipResponse,
    PinSnapshotResponse, PutResponse, RangeResponse, Response, TxnResponse,
};

/// The answer to one kind of call.
pub(crate) trait Answer: Sized {
    /// The answer, if the store's response is of this kind.
    fn of(response: Response) -> Option<Self>;
}

macro_rules! answers {
    ($($kind:ident => $answer:ty),* $(,)?) => {$(
        impl Answer for $answer {
            fn of(response: Response) -> Option<Self> {
                match response {
                    Response::$kind(answer) => Some(answer),
                    _ => None,
                }
            }
        }
    )*};
}

answers! {
    Range => RangeResponse,
    Put => PutResponse,
    DeleteRange => DeleteRangeResponse,
    Txn => TxnResponse,
    Compact => CompactionResponse,
    Lease => LeaseResponse,
    Alarm => AlarmResponse,
    Auth => AuthResponse,
    PinSnapshot => PinSnapshotResponse,
    MembershipChange => MembershipResponse,
}
