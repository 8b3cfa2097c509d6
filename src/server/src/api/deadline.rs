//! [`Deadline`]: ensures a response before the caller gives up.
//!
//! Callers use `grpc-timeout` to say how long they wait. If there is no response by then, the caller's library creates
//! an error of its own, which does not contain the reason, such as a missing leader. So the response is sent a little
//! earlier. Callers that set no timeout get a response after the cluster's request timeout.

use std::time::Duration;

use axum::http::HeaderMap;
use tonic::metadata::MetadataMap;

/// The header with the caller's timeout: see "Requests" in the specification of gRPC over HTTP/2.
pub(crate) const TIMEOUT: &str = "grpc-timeout";
/// The upper limit for the margin by which the server responds before the caller's timeout, so that the response
/// arrives in time. The margin is normally a tenth of the timeout.
const MAX_MARGIN: Duration = Duration::from_millis(250);

/// How long a caller may be kept waiting; `None` if it did not say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline(Option<Duration>);

impl Deadline {
    /// The caller's deadline. A malformed timeout is ignored.
    pub(crate) fn of(metadata: &MetadataMap) -> Self {
        Self(timeout(metadata).map(|time| time.saturating_sub((time / 10).min(MAX_MARGIN))))
    }

    /// The time until the response is due; `None` if the caller has set no timeout.
    pub(crate) fn time_left(self) -> Option<Duration> {
        self.0
    }
}

/// Returns how long the server may take to respond to a call; `None` if the caller has set no timeout.
///
/// The result is the caller's timeout minus a small margin for delivering the response. Services normally respond
/// before this limit, because their own deadlines have a larger margin.
pub(crate) fn latest_response(metadata: &MetadataMap) -> Option<Duration> {
    let time = timeout(metadata)?;
    Some(time.saturating_sub((time / 20).min(MAX_MARGIN / 2)))
}

/// How long the sender of a request with these `headers` waits, if it says so.
pub(crate) fn caller_timeout(headers: &HeaderMap) -> Option<Duration> {
    duration(headers.get(TIMEOUT)?.to_str().ok()?)
}

/// How long a caller waits, if it says so.
fn timeout(metadata: &MetadataMap) -> Option<Duration> {
    duration(metadata.get(TIMEOUT)?.to_str().ok()?)
}

/// Parses the value of `grpc-timeout`: at most eight digits and a unit.
fn duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let digits = (1..=8).contains(&number.len()) && number.bytes().all(|byte| byte.is_ascii_digit());
    let number: u64 = number.parse().ok().filter(|_| digits)?;
    Some(match unit {
        "H" => Duration::from_hours(number),
        "M" => Duration::from_mins(number),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_sent_shortly_before_the_caller_gives_up() {
        let deadline = |text: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert(TIMEOUT, text.parse().unwrap());
            Deadline::of(&metadata).0
        };
        let millis = |number| Some(Duration::from_millis(number));
        assert_eq!(deadline("5S"), millis(4750));
        assert_eq!(deadline("4999939u"), Some(Duration::from_micros(4_749_939)));
        assert_eq!(deadline("100m"), millis(90));
        assert_eq!(deadline("1H"), millis(3_600_000 - 250));
        assert_eq!(deadline("2M"), millis(120_000 - 250));
        assert_eq!(deadline("1000n"), Some(Duration::from_nanos(900)));
        assert_eq!(deadline("0S"), Some(Duration::ZERO));
        for wrong in ["", "S", "5", "5s", "-5S", "+5S", "123456789S", "5 S"] {
            assert_eq!(deadline(wrong), None, "{wrong:?}");
        }
        assert_eq!(Deadline::of(&MetadataMap::new()), Deadline(None));
    }
}
