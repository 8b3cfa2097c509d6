//! `status` and `wait`: the state of a cluster.

use std::time::{Duration, SystemTime};

use clap::Args;
use consensusctl_cluster::status::Health;
use consensusctl_cluster::{ClusterStatus, Condition, NodeState, ObservedNode, node_list};
use consensusctl_core::text::joined;
use consensusctl_core::{MemberRole, NodeId};
use consensusctl_telemetry::Standing;

use crate::shell::parse;
use crate::{CliContext, CliError, CliResult, Exit, Output, Page, Span, Tone, interrupted};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl status
  consensusctl status --watch
  consensusctl status --wide                      all columns, even if they do not fit the terminal
  consensusctl status --config cluster.toml       the cluster in this file, on any hosts
  consensusctl status --endpoints 10.0.0.1:5001   the cluster of the node at this address
  consensusctl status --output json | jq .leader

The exit code is 0 if the cluster is healthy or degraded, 1 if it is unavailable, and 4 if that is unknown.")]
pub(crate) struct StatusArgs {
    /// Keep showing the current status until Ctrl-C
    #[arg(long)]
    watch: bool,
    /// Show all columns, not only those that fit the terminal or, without one, a width of 80
    #[arg(long, short)]
    wide: bool,
    /// With --watch: the refresh interval
    #[arg(long, value_name = "TIME", default_value = "500ms", value_parser = parse::duration)]
    interval: Duration,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Conditions:
  leader       a node leads and a quorum follows it; `primary` means the same
  ready        there is a leader, and all nodes answer and keep up
  healthy      it is ready, and no link or disk is slow or faulty
  converged    all nodes have executed the same commands, with equal digests
  applied>=N   all nodes have executed everything up to index N

`wait` ignores nodes that were stopped with `kill` or made Byzantine. It does not ignore paused or failed nodes.

Examples:
  consensusctl wait --until converged
  consensusctl wait --until leader --until 'applied>=100' --timeout 30s
  consensusctl wait --until healthy --config cluster.toml")]
pub(crate) struct WaitArgs {
    /// The condition to wait for; if there are several, all must hold at the same time
    #[arg(long, value_name = "COND", required = true)]
    until: Vec<Condition>,
    /// How long to wait before giving up
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse::duration)]
    timeout: Duration,
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: StatusArgs) -> CliResult {
    let mut cluster = context.cluster().await?;
    if !args.watch {
        let status = cluster.status(true).await?;
        show_in(context, &status, |out| detailed(&status, &Widths::of(out, args.wide)))?;
        let exit = match status.health {
            Health::Healthy | Health::Degraded => return Ok(()),
            Health::Unavailable => Exit::Failed,
            Health::Unknown => Exit::Unknown,
        };
        context.out.note(&format!("find the cause and its fix with: {}", cluster.command("doctor")));
        return Err(CliError::new(exit, ""));
    }
    let every = humantime::format_duration(args.interval);
    let watch = async {
        loop {
            let status = cluster.status(true).await?;
            if context.out.is_json() {
                context.out.object(&status)?;
            } else {
                let mut page = Page::default();
                #[expect(clippy::disallowed_methods, reason = "people compare it with their own clock")]
                let now = humantime::format_rfc3339_seconds(SystemTime::now());
                page.line(Span::new(&format!("{now}, every {every}"), Tone::Faint));
                page.append(detailed(&status, &Widths::of(context.out, args.wide)));
                context.out.refresh(page)?;
            }
            tokio::time::sleep(args.interval).await;
        }
    };
    tokio::select! {
        ended = watch => ended,
        () = interrupted()? => Ok(()),
    }
}

pub(crate) async fn wait(context: &mut CliContext<'_>, args: WaitArgs) -> CliResult {
    let mut cluster = context.cluster().await?;
    let spinner = context.out.countdown(args.timeout, "waiting");
    let status = cluster.wait(&args.until, args.timeout).await;
    spinner.finish_and_clear();
    show(context, &status?)
}

/// Shows the state of a cluster.
pub(crate) fn show(context: &mut CliContext<'_>, status: &ClusterStatus) -> CliResult {
    show_in(context, status, |out| render(status, &Widths::of(out, false)))
}

fn show_in(
    context: &mut CliContext<'_>,
    status: &ClusterStatus,
    render: impl FnOnce(&Output) -> Page,
) -> CliResult {
    if context.out.is_json() {
        return context.out.document(status);
    }
    let page = render(context.out);
    context.out.page(&page)
}

/// How wide the output may be, in columns.
struct Widths {
    /// The width limit of tables; `None` for no limit.
    table: Option<usize>,
    /// The width at which text is wrapped; `None` for no wrapping, so that `grep` finds whole lines.
    text: Option<usize>,
}

/// The assumed width without a terminal, or if its size is unknown.
const DEFAULT_COLUMNS: usize = 80;

impl Widths {
    fn of(out: &Output, wide: bool) -> Self {
        let columns = out.screen().map(|(columns, _)| columns);
        Self { table: (!wide).then(|| columns.unwrap_or(DEFAULT_COLUMNS)), text: columns }
    }
}

/// Adds the line with the name and the health of a cluster.
pub(crate) fn headline(page: &mut Page, status: &ClusterStatus, width: Option<usize>) {
    let tone = match status.health {
        Health::Healthy => Tone::Good,
        Health::Degraded => Tone::Warning,
        Health::Unavailable | Health::Unknown => Tone::Bad,
    };
    page.wrapped(&format!("{} ({}): {}", status.name, status.protocol, status.headline), tone, width);
}

/// A time in milliseconds, in its largest sensible unit.
fn uptime(ms: u64) -> String {
    match ms / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Renders the cluster's status, followed by a table of each node's uptime, restarts, worst link measurements, fsync
/// time and free disk space.
fn detailed(status: &ClusterStatus, widths: &Widths) -> Page {
    let row = |node: &ObservedNode| {
        let report = node.report.as_ref()?;
        let measured = &report.measurements;
        let heard = || measured.links.iter().filter(|link| link.is_heard());
        let cells = [
            format!("node {}", node.id),
            uptime(measured.uptime_ms),
            report.restarts.to_string(),
            or_dash(Some(joined(heard().map(|link| link.peer))).filter(|ids| !ids.is_empty()).as_ref()),
            or_dash(heard().filter_map(|link| link.round_trip).max_by_key(|it| it.median_us).as_ref()),
            or_dash(heard().map(|link| link.loss_per_mille / 10).max().map(|it| format!("{it} %")).as_ref()),
            or_dash(measured.disk.fsync.as_ref()),
            or_dash(measured.disk.free_bytes.map(indicatif::BinaryBytes).as_ref()),
        ];
        Some(cells.iter().map(|cell| Span::plain(cell)).collect())
    };
    let mut page = render(status, widths);
    let rows = status.nodes.iter().filter_map(row).collect::<Vec<_>>();
    if !rows.is_empty() {
        page.gap();
        page.table(
            &["at", "up", "restarts", "hears", "round trip", "loss", "fsync", "free disk"],
            rows,
            None,
        );
    }
    page
}

fn render(status: &ClusterStatus, widths: &Widths) -> Page {
    let mut page = Page::default();
    headline(&mut page, status, widths.text);
    for warning in &status.warnings {
        page.wrapped(warning, Tone::Warning, widths.text);
    }
    page.gap();
    let columns = fitting(columns(status), status, widths.table);
    let header: Vec<&str> = columns.iter().map(|column| column.title).collect();
    let row = |node| columns.iter().map(|column| (column.cell)(node)).collect();
    page.table(&header, status.nodes.iter().map(row).collect(), None);
    let suspected = status.suspicions.iter().map(|one| (Tone::Warning, one.to_string()));
    let convicted = status.convicted.iter().map(|one| (Tone::Bad, one.to_string()));
    for lines in [reasons(status), convicted.chain(suspected).collect()] {
        if !lines.is_empty() {
            page.gap();
        }
        for (tone, text) in lines {
            page.wrapped(&text, tone, widths.text);
        }
    }
    page
}

/// Returns the reasons why `node` is unhealthy. Omits a conviction as Byzantine, because `status` prints convictions
/// separately.
fn other_reasons<'a>(status: &ClusterStatus, node: &'a ObservedNode) -> &'a [String] {
    let convicted = status.convicted.iter().any(|one| one.id == node.id);
    &node.why[usize::from(convicted)..]
}

/// Why nodes are unhealthy. Nodes with the same reasons share a line.
fn reasons(status: &ClusterStatus) -> Vec<(Tone, String)> {
    let mut reasons: Vec<(Tone, String, Vec<NodeId>)> = Vec::new();
    for node in &status.nodes {
        let why = other_reasons(status, node).join("; ");
        match reasons.iter_mut().find(|(_, known, _)| *known == why) {
            _ if why.is_empty() => {}
            Some((_, _, ids)) => ids.push(node.id),
            None => reasons.push((tone(node), why, vec![node.id])),
        }
    }
    reasons.into_iter().map(|(tone, why, ids)| (tone, format!("{}: {why}", node_list(&ids)))).collect()
}

/// A column of the node table that `status` prints.
struct Column {
    title: &'static str,
    /// Columns with higher ranks are dropped first when there is little room.
    rank: u8,
    cell: Box<dyn Fn(&ObservedNode) -> Span>,
}

/// The columns for this cluster, from left to right. They depend on its configuration, and not on its state.
fn columns(status: &ClusterStatus) -> Vec<Column> {
    fn column(title: &'static str, rank: u8, cell: impl Fn(&ObservedNode) -> String + 'static) -> Column {
        Column { title, rank, cell: Box::new(move |node| Span::plain(&cell(node))) }
    }
    let vocabulary = status.entry().vocabulary;
    let show_epoch = status.entry().show_epoch;
    let mut columns = vec![
        column("id", 0, |node| node.id.to_string()),
        column("address", 5, |node| node.address.clone()),
        column("pid", 12, |node| or_dash(node.pid.as_ref())),
        Column { title: "state", rank: 1, cell: Box::new(|node| Span::new(state(node), tone(node))) },
        column("role", 2, move |node| match node.standing {
            None | Some(Standing::Member(MemberRole::Voter)) => {
                or_dash(node.role().map(|role| vocabulary.role(role)).as_ref())
            }
            Some(other) => other.name().to_owned(),
        }),
        column(vocabulary.epoch, 3, move |node| or_dash(node.epoch().map(show_epoch).as_ref())),
        column(vocabulary.leader, 8, |node| or_dash(node.leader().as_ref())),
        column("last", 11, |node| or_dash(node.last().as_ref())),
        column("committed", 10, |node| or_dash(node.committed().as_ref())),
        column("applied", 4, |node| or_dash(node.applied().as_ref())),
        column("behind", 9, |node| or_dash(node.behind.as_ref())),
        column("digest", 7, |node| {
            or_dash(node.digest().map(|digest| digest.chars().take(8).collect::<String>()).as_ref())
        }),
    ];
    for &(name, title) in vocabulary.details {
        columns.push(column(title, 13, move |node| {
            or_dash(node.replica().and_then(|replica| replica.details.get(name)))
        }));
    }
    if status.nodes.iter().any(|node| node.name.is_some()) {
        columns.insert(1, column("name", 5, |node| or_dash(node.name.as_ref())));
    }
    let may_have_attacks = status.reports().any(|report| report.laboratory)
        || status.nodes.iter().any(|node| node.attack.is_some());
    if may_have_attacks && !status.entry().attacks.is_empty() {
        columns.push(column("attack", 6, |node| or_dash(node.attack.as_ref())));
    }
    if status.nodes.iter().all(|node| node.pid.is_none()) {
        columns.retain(|column| column.title != "pid");
    }
    columns
}

/// Selects the columns of the status table that fit into a width of `room`, or all columns if `room` is `None`.
///
/// Columns are dropped starting with the highest `rank`. Those with rank 0 or 1 are always kept.
fn fitting(columns: Vec<Column>, status: &ClusterStatus, room: Option<usize>) -> Vec<Column> {
    let Some(room) = room else { return columns };
    let width = |column: &Column| {
        // Most cells change, so their usual width decides.
        let cells = match column.title {
            "id" | "name" | "address" => {
                status.nodes.iter().map(|node| (column.cell)(node).width()).max().unwrap_or_default()
            }
            "state" | "pid" | "last" => 7,
            "role" | "digest" => 8,
            "attack" => 10,
            _ => 0,
        };
        cells.max(column.title.len()) + 2
    };
    let mut widths: Vec<(u8, usize)> = columns.iter().map(|column| (column.rank, width(column))).collect();
    widths.sort_unstable();
    // The last column needs no gap after it.
    let mut left = room + 2;
    let mut ranks = 0;
    for rank in widths.chunk_by(|a, b| a.0 == b.0) {
        let wanted: usize = rank.iter().map(|(_, width)| width).sum();
        if wanted > left {
            break;
        }
        left -= wanted;
        ranks = rank[0].0 + 1;
    }
    columns.into_iter().filter(|column| column.rank < ranks.max(2)).collect()
}

fn state(node: &ObservedNode) -> &'static str {
    match node.state {
        NodeState::Running | NodeState::Unknown if !node.reachable => "silent",
        state => state.name(),
    }
}

fn tone(node: &ObservedNode) -> Tone {
    match node.state {
        NodeState::Running | NodeState::Unknown if !node.reachable => Tone::Bad,
        NodeState::Running if node.why.is_empty() => Tone::Good,
        NodeState::Running | NodeState::Unknown | NodeState::Paused => Tone::Warning,
        NodeState::Stopped => Tone::Faint,
        NodeState::Failed => Tone::Bad,
    }
}

/// Returns a sentence that says either that `node` is honest or which attack it runs.
pub(crate) fn honesty(node: &ObservedNode) -> String {
    match &node.attack {
        Some(attack) => format!("node {} lies: {attack}", node.id),
        None => format!("node {} is honest", node.id),
    }
}

/// A value, or a dash where there is none.
pub(crate) fn or_dash(value: Option<&impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), ToString::to_string)
}

#[cfg(test)]
mod tests;
