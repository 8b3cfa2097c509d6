//! [`audit()`]: checks the store's final state, independently of the checker.

use consensusctl_client::Consistency;
use consensusctl_kv::KeyValue;

use super::clients::{COUNTER, LEDGER_PREFIX, TALLY, number_in};
use super::journal::{Increments, Observations};
use super::leases::GUARDED;
use super::{RecordingClient, Watcher};
use crate::scenario::{Failure, StepResult};

/// Reads the whole store once, and compares it with what the clients and watches observed.
pub(crate) async fn audit(caller: &RecordingClient, watchers: &mut [Watcher]) -> StepResult {
    let found = caller
        .get(caller.journal().range(""), Consistency::Linearizable)
        .await
        .map_err(|error| Failure::new("the whole store can be read at the end", error.to_string()))?;
    let prefix = caller.key("");
    let named =
        |kv: &KeyValue| KeyValue { key: kv.key.slice(prefix.len().min(kv.key.len())..), ..kv.clone() };
    compare(&caller.journal().observations(), &found.kvs.iter().map(named).collect::<Vec<_>>())?;
    for watcher in watchers {
        watcher.compare(&found).await?;
    }
    Ok(())
}

fn compare(observations: &Observations, store: &[KeyValue]) -> StepResult {
    let value = |key: &[u8]| store.iter().find(|kv| kv.key == key);
    for (key, row) in &observations.rows {
        let found = value(key).map(|kv| &kv.value);
        if found != Some(row) {
            let what = found.map_or("it is missing".to_owned(), |found| found.escape_ascii().to_string());
            let key = key.escape_ascii();
            return Err(Failure::new(
                format!("the acknowledged write of {key} is still there at the end"),
                what,
            ));
        }
    }
    let rows = store.iter().filter(|kv| kv.key.starts_with(LEDGER_PREFIX.as_bytes())).count() as i64;
    let tally = value(TALLY.as_bytes()).map_or(0, |kv| kv.version);
    if rows != tally {
        return Err(Failure::new(
            "each row of the ledger was written exactly once, in one transaction with the tally",
            format!("{rows} rows and {tally} writes of the tally"),
        ));
    }
    if let Some(broken) = &observations.broken_lease {
        return Err(Failure::new("a lease ends after its time, not before", broken));
    }
    if let Some(lease) = observations.robbed_lease {
        return Err(Failure::new(
            "a client keeps the lock, or its place in the queue, for as long as its lease lasts",
            format!("the key of the lease {lease:x} was deleted"),
        ));
    }
    let counted = value(COUNTER.as_bytes()).and_then(|kv| number_in(&kv.value)).unwrap_or(0);
    let least = observations.increments;
    let most = least + observations.unknown_increments;
    if !(least..=most).contains(&counted) {
        return Err(Failure::new(
            format!("the counter includes the {least} acknowledged increments, and is at most {most}"),
            format!("{counted}"),
        ));
    }
    let counted = value(GUARDED.as_bytes()).and_then(|kv| number_in(&kv.value)).unwrap_or(0);
    let Increments { increments: least, unknown } = observations.guarded;
    if !(least..=least + unknown).contains(&counted) {
        return Err(Failure::new(
            format!("one client at a time has the lock, so none of {least} increments is lost"),
            format!("the number is {counted}, and {unknown} have an unknown outcome"),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn kv(key: &str, value: &str, version: i64) -> KeyValue {
        KeyValue {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            version,
            ..KeyValue::default()
        }
    }

    fn observations() -> Observations {
        let rows = [("ledger/1", "a"), ("ledger/2", "b")];
        let rows = rows.map(|(key, value)| (Bytes::from(key), Bytes::from(value))).into();
        Observations { rows, increments: 3, unknown_increments: 1, ..Observations::default() }
    }

    fn store(counter: &str, tally: i64) -> Vec<KeyValue> {
        vec![
            kv("counter", counter, 3),
            kv("ledger/1", "a", 1),
            kv("ledger/2", "b", 1),
            kv("tally", "x", tally),
        ]
    }

    #[test]
    fn a_store_with_all_acknowledged_writes_passes() {
        compare(&observations(), &store("3", 2)).unwrap();
        compare(&observations(), &store("4", 2)).unwrap();
        // A row whose write has an unknown outcome may be there.
        let mut more = store("3", 3);
        more.push(kv("ledger/3", "c", 1));
        compare(&observations(), &more).unwrap();
    }

    #[test]
    fn lost_and_duplicated_writes_are_named() {
        let found = |store: &[KeyValue]| compare(&observations(), store).unwrap_err().to_string();
        let mut lost = store("3", 1);
        lost.remove(2);
        assert!(found(&lost).contains("ledger/2"));
        assert!(found(&store("3", 3)).contains("3 writes of the tally"));
        assert!(found(&store("2", 2)).contains("the 3 acknowledged increments"));
        assert!(found(&store("5", 2)).contains("at most 4"));
    }

    #[test]
    fn a_lock_with_two_holders_and_a_lease_that_ended_early_are_named() {
        let guarded = Increments { increments: 3, unknown: 1 };
        let observations = Observations { guarded, ..observations() };
        let with = |number| [store("3", 2), vec![kv(GUARDED, number, 1)]].concat();
        compare(&observations, &with("3")).unwrap();
        compare(&observations, &with("4")).unwrap();
        let lost = compare(&observations, &with("2")).unwrap_err().to_string();
        assert!(lost.contains("the number is 2"), "{lost}");
        let early = Observations { broken_lease: Some("it ended early".to_owned()), ..observations };
        assert!(compare(&early, &with("3")).unwrap_err().to_string().contains("it ended early"));
    }
}
