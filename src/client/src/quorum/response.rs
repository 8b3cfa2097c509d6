//! [`FromResponse`]: extracts the answer to a call from the store's reply.

use consensusctl_kv::{
    AlarmResponse, AuthResponse, CompactionResponse, DeleteRangeResponse, LeaseResponse, MembershipResponse,
    PinSnapshotResponse, PutResponse, RangeResponse, Response, TxnResponse,
};

/// A response type that can be extracted from the store's general [`Response`].
pub(crate) trait FromResponse: Sized {
    /// Extracts `Self` from `response`. Returns `None` if the response is of another kind.
    fn of(response: Response) -> Option<Self>;
}

macro_rules! from_response {
    ($($kind:ident => $response:ty),* $(,)?) => {$(
        impl FromResponse for $response {
            fn of(response: Response) -> Option<Self> {
                match response {
                    Response::$kind(response) => Some(response),
                    _ => None,
                }
            }
        }
    )*};
}

from_response! {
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
