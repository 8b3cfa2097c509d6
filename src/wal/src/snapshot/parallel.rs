//! [`map_in_order`]: spreads work over threads, and takes the results one after the other.

use std::sync::mpsc::sync_channel;
use std::thread;

/// The maximum number of finished results that each worker thread can queue before it blocks.
const MAX_WAITING_RESULTS: usize = 4;

/// Calls `make` for each number below `count`, on `threads` threads, and passes the results to `take` in order. Ends at
/// the first error. Starts no thread unless several threads are wanted.
pub(super) fn map_in_order<T: Send, E>(
    count: u32,
    threads: usize,
    make: impl Fn(u32) -> T + Sync,
    take: impl FnMut(T) -> Result<(), E>,
) -> Result<(), E> {
    if threads <= 1 {
        return (0..count).map(make).try_for_each(take);
    }
    thread::scope(|scope| {
        let start = |first: usize| {
            let (sender, results) = sync_channel(MAX_WAITING_RESULTS);
            let make = &make;
            let mut numbers = (0..count).skip(first).step_by(threads);
            scope.spawn(move || numbers.all(|number| sender.send(make(number)).is_ok()));
            results
        };
        let results: Vec<_> = (0..threads).map(start).collect();
        results.iter().cycle().map_while(|results| results.recv().ok()).try_for_each(take)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_taken_in_order_up_to_the_first_error() {
        for threads in 0..4 {
            for (count, expected) in [(0, Ok(())), (1, Ok(())), (29, Ok(())), (100, Err(30))] {
                let mut taken = Vec::new();
                let take = |number| (number < 30).then(|| taken.push(number)).ok_or(number);
                assert_eq!(map_in_order(count, threads, |number| number, take), expected);
                assert_eq!(taken, (0..count.min(30)).collect::<Vec<_>>());
            }
        }
    }
}
