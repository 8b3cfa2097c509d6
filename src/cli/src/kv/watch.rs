//! `kv watch`: prints changes as they happen.

use consensusctl_client::{Watch, WatchEnd};
use consensusctl_kv::Compacted;

use super::failure::KvFailure;
use super::print;
use crate::{CliError, Output};

/// Prints changes until `limit` of them are printed, or the reader of the output is gone.
pub(super) async fn print_changes(
    mut watch: Watch,
    prev: bool,
    limit: Option<u64>,
    out: &mut Output,
) -> Result<(), KvFailure> {
    let mut left = limit.unwrap_or(u64::MAX);
    while left > 0 {
        let next = tokio::select! {
            next = watch.next() => next.map_err(explain)?,
            () = out.closed() => return Ok(()),
        };
        for change in next.changes {
            print::change(out, &change, prev)?;
            left -= 1;
            if left == 0 {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn explain(end: WatchEnd) -> KvFailure {
    match end {
        WatchEnd::Refused(error) => error.into(),
        WatchEnd::TooLarge { revision } => CliError::failed(end.to_string())
            .hint(format!("continue with the next revision: --revision {}", revision + 1))
            .into(),
        WatchEnd::Compacted(Compacted { revision }) => CliError::failed(end.to_string())
            .hint(format!("begin with the oldest revision that is kept: --revision {revision}"))
            .into(),
    }
}
