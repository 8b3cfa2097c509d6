//! [`BenchSummary`] and [`Ratio`]: the results over all rounds, and the comparison of two protocols.

use serde::Serialize;

use super::{Arrivals, Costs, Errors, Footprint, Latency, Measurement, Outage, Spread};

/// The results of all rounds of one protocol, under one fault and with one load.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct BenchSummary {
    /// The protocol, or the name of another system.
    pub protocol: String,
    /// How many nodes the cluster has.
    pub nodes: usize,
    /// How many of the nodes were down.
    pub fault: Outage,
    /// The number of concurrent callers that generated the load.
    pub concurrency: usize,
    /// How many keys the callers used.
    pub keys: u64,
    /// The number of rounds.
    pub rounds: usize,
    /// The number of commands in all rounds.
    pub commands: u64,
    /// The failed calls in all rounds.
    pub errors: Errors,
    /// Commands per second.
    pub per_second: Spread,
    /// Latencies, in milliseconds. Each percentile is the median of the rounds, and `max` is the longest of all rounds.
    pub latency_ms: Latency,
    /// The resources used per command, summed over all nodes. Each figure is the median over the benchmark's rounds.
    pub per_command: Option<Costs>,
    /// The processor time of a command in all nodes together, in microseconds: the median of the rounds.
    pub cpu_us: Option<f64>,
    /// The median of the system calls for a command, if they were counted.
    pub system_calls: Option<f64>,
    /// The changes that watches returned, if there were any watches.
    pub changes: Option<ArrivalsSummary>,
    /// The rate and latency of the list requests of `bench kubernetes`, if there were any.
    pub lists: Option<ArrivalsSummary>,
    /// A node's disk writes and memory use per byte of stored values, if they were measured.
    ///
    /// Each figure is the median over the benchmark's rounds.
    pub footprint: Option<Footprint>,
}

/// The rate and latency of watch events or list results ([`Arrivals`]), summarized over all rounds of a benchmark.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ArrivalsSummary {
    /// The number of changes or lists per second. A change is counted once for each watch.
    pub per_second: Spread,
    /// The time from sending a write until its change arrived, summarized like the latency of commands.
    pub latency_ms: Latency,
}

/// How one protocol compares to another under the same fault and load. The ratios are taken within each round, so that
/// the effect of other work on the machine cancels out as far as possible.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Ratio {
    /// The protocol that is compared. Its figures are divided by those of `to`.
    pub protocol: String,
    /// The protocol that serves as the baseline of the ratios.
    pub to: String,
    /// How many nodes were down.
    pub fault: Outage,
    /// How many callers there were.
    pub concurrency: usize,
    /// How many keys the callers used.
    pub keys: u64,
    /// The throughput of `protocol` divided by that of the baseline protocol. Above 1, `protocol` is faster.
    pub per_second: Spread,
    /// Median latency. Above 1, `protocol` is slower.
    pub p50: Spread,
    /// The ratio of the two protocols' 99th percentile latencies. Above 1, `protocol` is slower.
    pub p99: Spread,
}

/// The key by which measurements are grouped for a summary: the protocol, the injected fault, and the numbers of
/// callers and keys.
type SummaryKey = (String, Outage, (usize, u64));

fn group(one: &Measurement) -> SummaryKey {
    (one.protocol.clone(), one.fault, (one.concurrency, one.keys))
}

/// Returns the distinct combinations of protocol, fault and load in the first round of `measurements`.
///
/// They are sorted by fault, then by load. Ties stay in the order in which they were measured.
fn groups(measurements: &[Measurement]) -> Vec<SummaryKey> {
    let mut groups: Vec<SummaryKey> = Vec::new();
    for one in measurements.iter().filter(|one| one.round == 1) {
        if !groups.contains(&group(one)) {
            groups.push(group(one));
        }
    }
    groups.sort_by_key(|(_, fault, load)| (*fault, *load));
    groups
}

/// Groups benchmark measurements by their parameters, and returns one summary of all rounds in each group.
pub fn summarize(measurements: &[Measurement]) -> Vec<BenchSummary> {
    let of = |group: SummaryKey| summary(group, measurements);
    groups(measurements).into_iter().filter_map(of).collect()
}

fn summary(wanted: SummaryKey, measurements: &[Measurement]) -> Option<BenchSummary> {
    let rounds: Vec<&Measurement> = measurements.iter().filter(|one| group(one) == wanted).collect();
    let mut errors = Errors::default();
    for one in &rounds {
        errors.add(&one.figures.errors);
    }
    let (protocol, fault, (concurrency, keys)) = wanted;
    Some(BenchSummary {
        protocol,
        nodes: rounds.first()?.nodes,
        fault,
        concurrency,
        keys,
        rounds: rounds.len(),
        commands: rounds.iter().map(|one| one.figures.commands).sum(),
        errors,
        per_second: Spread::of(rounds.iter().map(|one| one.figures.per_second))?,
        latency_ms: latencies(&rounds.iter().map(|one| one.figures.latency_ms)),
        per_command: costs(&rounds),
        cpu_us: Spread::of(rounds.iter().filter_map(|one| one.figures.cpu_us)).map(|cpu| cpu.median),
        system_calls: Spread::of(rounds.iter().filter_map(|one| one.figures.system_calls))
            .map(|calls| calls.median),
        changes: arrivals(&rounds.iter().filter_map(|one| one.figures.changes.as_ref())),
        lists: arrivals(&rounds.iter().filter_map(|one| one.figures.lists.as_ref())),
        footprint: footprint(&rounds),
    })
}

fn arrivals<'a>(rounds: &(impl Iterator<Item = &'a Arrivals> + Clone)) -> Option<ArrivalsSummary> {
    Some(ArrivalsSummary {
        per_second: Spread::of(rounds.clone().map(|one| one.per_second))?,
        latency_ms: latencies(&rounds.clone().map(|one| one.latency_ms)),
    })
}

fn footprint(rounds: &[&Measurement]) -> Option<Footprint> {
    let known = rounds.iter().filter_map(|one| one.figures.footprint);
    let of = |figure: fn(Footprint) -> f64| Some(Spread::of(known.clone().map(figure))?.median);
    Some(Footprint {
        disk: of(|footprint| footprint.disk)?,
        memory_filled: of(|footprint| footprint.memory_filled)?,
        memory_loaded: of(|footprint| footprint.memory_loaded)?,
    })
}

/// Combines the latencies of several benchmark rounds, taking the median of each percentile and the overall maximum.
fn latencies(rounds: &(impl Iterator<Item = Latency> + Clone)) -> Latency {
    let of = |at: fn(Latency) -> f64| Spread::of(rounds.clone().map(at)).unwrap_or_default();
    Latency {
        p50: of(|latency| latency.p50).median,
        p90: of(|latency| latency.p90).median,
        p99: of(|latency| latency.p99).median,
        p99_9: of(|latency| latency.p99_9).median,
        max: of(|latency| latency.max).max,
    }
}

fn costs(rounds: &[&Measurement]) -> Option<Costs> {
    let known: Vec<Costs> = rounds.iter().filter_map(|one| one.figures.per_command).collect();
    let of = |cost: fn(&Costs) -> f64| Some(Spread::of(known.iter().map(cost))?.median);
    Some(Costs {
        messages: of(|costs| costs.messages)?,
        message_bytes: of(|costs| costs.message_bytes)?,
        signatures: of(|costs| costs.signatures)?,
        verifications: of(|costs| costs.verifications)?,
        fsyncs: of(|costs| costs.fsyncs)?,
        wal_bytes: of(|costs| costs.wal_bytes)?,
    })
}

/// Compares the results of each protocol with a baseline.
///
/// The baseline is the first protocol that was measured with the same fault and load. Measurements in which no command
/// was answered are ignored.
pub fn ratios(measurements: &[Measurement]) -> Vec<Ratio> {
    let groups = groups(measurements);
    let compared = groups.iter().filter_map(|group| {
        let (first, ..) = groups.iter().find(|first| (first.1, first.2) == (group.1, group.2))?;
        if *first == group.0 { None } else { ratio(group.clone(), first, measurements) }
    });
    compared.collect()
}

fn ratio(wanted: SummaryKey, to: &str, measurements: &[Measurement]) -> Option<Ratio> {
    let base = (to.to_owned(), wanted.1, wanted.2);
    let pairs: Vec<(&Measurement, &Measurement)> = measurements
        .iter()
        .filter(|one| group(one) == wanted && one.figures.commands > 0)
        .filter_map(|one| {
            let same = |other: &&Measurement| group(other) == base && other.round == one.round;
            let other = measurements.iter().find(same).filter(|other| other.figures.commands > 0)?;
            Some((one, other))
        })
        .collect();
    let of = |figure: fn(&Measurement) -> f64| {
        Spread::of(pairs.iter().map(|(one, other)| figure(one) / figure(other)))
    };
    let (protocol, fault, (concurrency, keys)) = wanted;
    Some(Ratio {
        protocol,
        to: to.to_owned(),
        fault,
        concurrency,
        keys,
        per_second: of(|one| one.figures.per_second)?,
        p50: of(|one| one.figures.latency_ms.p50)?,
        p99: of(|one| one.figures.latency_ms.p99)?,
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::bench::Figures;

    pub(crate) fn measurement(protocol: &str, round: u32, per_second: f64, p50: f64) -> Measurement {
        Measurement {
            protocol: protocol.to_owned(),
            nodes: 4,
            fault: Outage::None,
            concurrency: 64,
            keys: 1000,
            round,
            figures: Figures {
                seconds: 1.0,
                commands: per_second as u64,
                per_second,
                latency_ms: Latency { p50, p99: 2.0 * p50, max: 3.0 * p50, ..Latency::default() },
                errors: Errors { refused: 1, ..Errors::default() },
                per_command: Some(Costs { fsyncs: p50, ..Costs::default() }),
                cpu_us: None,
                system_calls: None,
                changes: None,
                lists: None,
                footprint: None,
            },
        }
    }

    #[test]
    fn rounds_are_summarized() {
        let rounds = [
            measurement("a", 1, 100.0, 1.0),
            measurement("a", 2, 300.0, 3.0),
            measurement("a", 3, 200.0, 2.0),
        ];
        let [summary] = &summarize(&rounds)[..] else { panic!("one protocol, one fault, one load") };
        assert_eq!(summary.per_second, Spread { min: 100.0, median: 200.0, max: 300.0 });
        assert_eq!((summary.rounds, summary.commands, summary.errors.refused), (3, 600, 3));
        assert_eq!(summary.latency_ms, Latency { p50: 2.0, p99: 4.0, max: 9.0, ..Latency::default() });
        assert_eq!(summary.per_command.map(|costs| costs.fsyncs), Some(2.0));
    }

    #[test]
    fn protocols_are_compared_within_each_round() {
        // The machine is twice as fast in the second round, which does not change the ratios.
        let rounds = [
            measurement("a", 1, 100.0, 2.0),
            measurement("b", 1, 50.0, 4.0),
            measurement("b", 2, 100.0, 2.0),
            measurement("a", 2, 200.0, 1.0),
            measurement("b", 3, 70.0, 1.0),
        ];
        let [ratio] = &ratios(&rounds)[..] else {
            panic!("one pair, although the third round is incomplete")
        };
        assert_eq!((&*ratio.protocol, &*ratio.to), ("b", "a"));
        assert_eq!(ratio.per_second, Spread { min: 0.5, median: 0.5, max: 0.5 });
        assert_eq!(ratio.p50, Spread { min: 2.0, median: 2.0, max: 2.0 });
    }

    #[test]
    fn measurements_without_answered_commands_are_not_compared() {
        let rounds = [measurement("a", 1, 0.0, 0.0), measurement("b", 1, 50.0, 4.0)];
        assert_eq!(ratios(&rounds), []);
        assert_eq!(ratios(&[]), []);
    }
}
