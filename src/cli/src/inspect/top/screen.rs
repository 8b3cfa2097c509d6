//! What `top` shows.

use std::collections::{BTreeMap, VecDeque};

use consensusctl_cluster::status::Health;
use consensusctl_cluster::{ClusterStatus, NodeState, ObservedNode};
use consensusctl_core::NodeId;
use consensusctl_core::text::one_line;
use consensusctl_telemetry::{ActivityReport, Event, EventKind};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Paragraph, Row, Sparkline, Table};
use tokio::time::Instant;

/// How many events are kept for each filter: more than a screen has lines.
const MAX_EVENTS: usize = 300;

/// How many points a chart has.
const CHART_POINTS: usize = 200;

/// How many warnings are shown. More would leave no room for events.
const MAX_WARNINGS: usize = 3;

const KEYS: &str = "↑↓ node  k kill  r restart  p pause  c cut off  l lie  h heal  f events  q quit";

/// The event filters that the user can choose from, each with its name and its kinds of events.
const FILTERS: [(&str, &[EventKind]); 4] = [
    ("decisions and faults", &[EventKind::Protocol, EventKind::Fault, EventKind::Heal, EventKind::Lifecycle]),
    ("messages", &[EventKind::Send, EventKind::Receive]),
    ("requests and commits", &[EventKind::Request, EventKind::Store, EventKind::Client]),
    ("everything", EventKind::ALL),
];

/// The state of the `top` command's screen: the cluster's status, recent events, chart data and the user's selection.
pub(super) struct Screen {
    pub(super) status: ClusterStatus,
    /// The index of the selected node in the list of nodes.
    chosen: usize,
    /// The latest events for each filter, so that messages do not displace the rare decisions.
    events: [VecDeque<Event>; FILTERS.len()],
    filter: usize,
    /// The message that reports the result of the last key press.
    message: String,
    /// The node that the user has been asked about, and that the key `y` kills.
    pub(super) awaiting_kill: Option<NodeId>,
    /// The highest number of commands that any node had executed, and when.
    executed: Option<(u64, Instant)>,
    /// The recent throughput samples to chart, in commands per second.
    rates: VecDeque<u64>,
    /// The points of the fsync chart, in microseconds. Each is the duration of the latest fsync, on the node where it
    /// took longest.
    syncs: VecDeque<u64>,
}

impl Screen {
    pub(super) fn new(status: ClusterStatus) -> Self {
        Self {
            status,
            chosen: 0,
            events: Default::default(),
            filter: 0,
            message: String::new(),
            awaiting_kill: None,
            executed: None,
            rates: VecDeque::new(),
            syncs: VecDeque::new(),
        }
    }

    pub(super) fn chosen(&self) -> Option<&ObservedNode> {
        self.status.nodes.get(self.chosen)
    }

    pub(super) fn choose(&mut self, by: isize) {
        let last = self.status.nodes.len().saturating_sub(1);
        self.chosen = self.chosen.saturating_add_signed(by).min(last);
    }

    pub(super) fn next_filter(&mut self) {
        self.filter = (self.filter + 1) % FILTERS.len();
    }

    pub(super) fn say(&mut self, text: &str) {
        self.message = one_line(text);
    }

    pub(super) fn update(&mut self, status: ClusterStatus) {
        let counters = || status.nodes.iter().filter_map(|node| Some(node.report.as_ref()?.counters));
        let executed =
            counters().map(|counters| counters.applied_commands).max().map(|most| (most, Instant::now()));
        let grown = executed.zip(self.executed).map_or(0, |((count, now), (before, then))| {
            1000 * count.saturating_sub(before) / ((now - then).as_millis() as u64).max(1)
        });
        let sync = counters().map(|counters| counters.fsync_last_us).max().unwrap_or_default();
        for (points, new) in [(&mut self.rates, grown), (&mut self.syncs, sync)] {
            points.push_back(new);
            if points.len() > CHART_POINTS {
                points.pop_front();
            }
        }
        self.executed = executed;
        self.status = status;
        self.choose(0);
    }

    pub(super) fn add(&mut self, events: Vec<Event>) {
        for event in events {
            let wanted =
                self.events.iter_mut().zip(FILTERS).filter(|(_, (_, kinds))| kinds.contains(&event.kind()));
            for (kept, _) in wanted {
                if kept.len() == MAX_EVENTS {
                    kept.pop_front();
                }
                kept.push_back(event.clone());
            }
        }
    }

    pub(super) fn draw(&self, frame: &mut Frame<'_>) {
        let nodes = self.status.nodes.len() as u16 + 3;
        let warnings = self.warnings();
        // On a small screen, the nodes and events matter more.
        let charts = if frame.area().height < nodes + warnings.len() as u16 + 14 { 0 } else { 5 };
        let [head, table, links, charts, events, foot] = Layout::vertical([
            Constraint::Length(1),
            Constraint::Length(nodes),
            Constraint::Length(warnings.len() as u16),
            Constraint::Length(charts),
            Constraint::Min(3),
            Constraint::Length(2),
        ])
        .areas(frame.area());
        let colour = match self.status.health {
            Health::Healthy => Color::Green,
            Health::Degraded => Color::Yellow,
            Health::Unavailable | Health::Unknown => Color::Red,
        };
        let headline = format!("{} ({}): {}", self.status.name, self.status.protocol, self.status.headline);
        frame.render_widget(
            Line::styled(headline, Style::new().fg(colour).add_modifier(Modifier::BOLD)),
            head,
        );
        self.draw_nodes(frame, table);
        frame.render_widget(Paragraph::new(warnings).style(Color::Yellow), links);
        let [left, right] = Layout::horizontal([Constraint::Percentage(50); 2]).areas(charts);
        draw_chart(frame, left, "commands per second", &self.rates);
        draw_chart(frame, right, "latest fsync, µs", &self.syncs);
        // Requests take up to two thirds of the rest, while there are any.
        let is_busy = self.status.reports().any(|report| !report.activity.clients.is_empty());
        let rows = if is_busy { (events.height * 2 / 3).min(10) } else { 0 };
        let [requests, events] =
            Layout::vertical([Constraint::Length(rows), Constraint::Min(0)]).areas(events);
        self.draw_requests(frame, requests);
        self.draw_events(frame, events);
        let keys = Line::styled(KEYS, Style::new().fg(Color::DarkGray));
        frame.render_widget(Paragraph::new(vec![Line::raw(&*self.message), keys]), foot);
    }

    /// The faults of links, and other warnings.
    fn warnings(&self) -> Vec<Line<'static>> {
        let all = &self.status.warnings;
        let more = (all.len() > MAX_WARNINGS)
            .then(|| format!("and {} more: see `status`", all.len() - MAX_WARNINGS));
        all.iter().take(MAX_WARNINGS).map(|warning| one_line(warning)).chain(more).map(Line::raw).collect()
    }

    fn draw_nodes(&self, frame: &mut Frame<'_>, area: Rect) {
        let vocabulary = self.status.entry().vocabulary;
        let show_epoch = self.status.entry().show_epoch;
        let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
        let row = |(position, node): (usize, &ObservedNode)| {
            let role = node.role().map_or("-", |role| vocabulary.role(role));
            let why: Vec<String> = node.why.iter().map(|why| one_line(why)).collect();
            let cells = [
                node.id.to_string(),
                node.state.name().to_owned(),
                role.to_owned(),
                node.epoch().map_or_else(|| "-".to_owned(), show_epoch),
                number(node.last()),
                number(node.committed()),
                number(node.applied()),
                why.join("; "),
            ];
            let leads = self.status.leader == Some(node.id);
            let style = match node.state {
                _ if position == self.chosen => Style::new().add_modifier(Modifier::REVERSED),
                NodeState::Stopped => Style::new().fg(Color::DarkGray),
                _ if !node.reachable => Style::new().fg(Color::Red),
                _ if leads => Style::new().fg(Color::Yellow),
                _ => Style::new(),
            };
            Row::new(cells).style(style)
        };
        let widths = [3, 8, 14, 6, 9, 9, 9].map(Constraint::Length).into_iter().chain([Constraint::Min(8)]);
        let head = ["id", "state", "role", vocabulary.epoch, "last", "committed", "applied", "why"];
        let table = Table::new(self.status.nodes.iter().enumerate().map(row), widths)
            .header(Row::new(head).style(Style::new().add_modifier(Modifier::BOLD)))
            .block(Block::bordered().title("nodes"));
        frame.render_widget(table, area);
    }

    fn draw_requests(&self, frame: &mut Frame<'_>, area: Rect) {
        type List = fn(&ActivityReport) -> &[(String, u64)];
        let mut draw = |area, title: &str, list: List, merge: fn(u64, u64) -> u64, unit: f64| {
            let mut merged: BTreeMap<&str, u64> = BTreeMap::new();
            for (name, number) in self.status.reports().flat_map(|report| list(&report.activity)) {
                merged.entry(name).and_modify(|known| *known = merge(*known, *number)).or_insert(*number);
            }
            let mut rows: Vec<_> = merged.into_iter().collect();
            rows.sort_by_key(|(_, number)| std::cmp::Reverse(*number));
            let lines = rows.iter().map(|(name, number)| {
                Line::raw(format!("{:>7.1} {}", *number as f64 / unit, one_line(name)))
            });
            frame.render_widget(
                Paragraph::new(lines.collect::<Vec<_>>()).block(Block::bordered().title(title)),
                area,
            );
        };
        let [prefixes, clients, slowest] = Layout::horizontal([3, 3, 4].map(Constraint::Fill)).areas(area);
        draw(prefixes, "busiest prefixes, /s", |it| &it.prefixes, u64::saturating_add, 60.0);
        draw(clients, "busiest clients, /s", |it| &it.clients, u64::saturating_add, 60.0);
        draw(slowest, "slowest requests, ms", |it| &it.slowest, u64::max, 1000.0);
    }

    fn draw_events(&self, frame: &mut Frame<'_>, area: Rect) {
        let (name, _) = FILTERS[self.filter];
        let rows = area.height.saturating_sub(2) as usize;
        let shown = self.events[self.filter].iter().rev().take(rows);
        let line = |event: &Event| {
            let seconds = event.at_us / 1_000_000 % 86_400;
            let time = format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
            let time = Span::styled(
                format!("{time}.{:06}  ", event.at_us % 1_000_000),
                Style::new().fg(Color::DarkGray),
            );
            let place = event.place.to_string();
            let text = format!("{place:<4} {}", one_line(&event.text()));
            Line::from(vec![time, Span::styled(text, Style::new().fg(colour(event.kind())))])
        };
        let mut lines: Vec<Line<'_>> = shown.map(line).collect();
        lines.reverse();
        let title = format!("events: {name} (UTC)");
        frame.render_widget(Paragraph::new(lines).block(Block::bordered().title(title)), area);
    }
}

fn draw_chart(frame: &mut Frame<'_>, area: Rect, title: &str, points: &VecDeque<u64>) {
    let room = area.width.saturating_sub(2) as usize;
    let data: Vec<u64> = points.iter().skip(points.len().saturating_sub(room)).copied().collect();
    let latest = points.back().copied().unwrap_or_default();
    let chart = Sparkline::default().data(data).style(Style::new().fg(Color::Cyan));
    frame.render_widget(chart.block(Block::bordered().title(format!("{title}: {latest}"))), area);
}

fn colour(kind: EventKind) -> Color {
    match kind {
        EventKind::Fault => Color::Red,
        EventKind::Heal | EventKind::Store => Color::Green,
        EventKind::Lifecycle => Color::Yellow,
        EventKind::Protocol => Color::Magenta,
        EventKind::Send => Color::Blue,
        EventKind::Receive => Color::Cyan,
        _ => Color::Reset,
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_cluster::status::samples::{SampleNode, assessed, node};
    use consensusctl_core::{Epoch, NodeId, Outline, Role, TraceEvent};
    use consensusctl_telemetry::{Fact, Place, ProtocolFact, TracedMessage};
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    /// The screen as text, at this size.
    fn drawn(screen: &Screen, columns: u16, rows: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(columns, rows)).unwrap();
        terminal.draw(|frame| screen.draw(frame)).unwrap();
        terminal.backend().to_string()
    }

    fn sent(at_us: u64, summary: &str) -> Event {
        let peer = Place::Node(NodeId(1));
        let message =
            TracedMessage::new("AppendEntries", None, peer, &Outline::default(), summary.to_owned());
        Event::new(at_us, Place::Node(NodeId(2)), Fact::Send(message))
    }

    fn screen() -> Screen {
        let decision = TraceEvent::Became { role: Role::Leader, epoch: Epoch(3), why: "won the election" };
        let elected = ProtocolFact::new(&decision, |decision| decision.describe("term", "index"));
        let mut screen = Screen::new(status_of((1..=5).map(|id| node(id, Some(2))).collect()));
        screen.add(vec![
            Event::new(3_600_000_000, Place::Node(NodeId(2)), elected),
            sent(3_600_000_100, "AppendEntries\x1b[2J"),
        ]);
        screen
    }

    fn status_of(nodes: Vec<SampleNode>) -> ClusterStatus {
        assessed(consensusctl_protocols::raft(), nodes, consensusctl_cluster::Partition::default())
    }

    #[test]
    fn the_requests_of_all_nodes_are_added_up() {
        let mut nodes: Vec<_> = (1..=3).map(|id| node(id, Some(2))).collect();
        for node in &mut nodes {
            let [prefixes, clients, slowest] =
                ["/pods/", "alice", "put a"].map(|name| vec![(name.to_owned(), 6000)]);
            consensusctl_cluster::status::samples::report(node).activity =
                ActivityReport { prefixes, clients, slowest };
        }
        let text = drawn(&Screen::new(status_of(nodes)), 80, 24);
        assert!(
            ["300.0 /pods/", "300.0 alice", "6.0 put a"].iter().all(|part| text.contains(part)),
            "{text}"
        );
    }

    #[test]
    fn everything_fits_into_80_columns() {
        let text = drawn(&screen(), 80, 24);
        for part in ["leader 2, healthy", "01:00:00.000000  n2   became leader", "k kill", "per second: 0"] {
            assert!(text.contains(part), "{part:?} is missing:\n{text}");
        }
        assert!(!text.contains("AppendEntries"), "messages are shown only if asked for:\n{text}");
        for (columns, rows) in [(20, 5), (300, 100), (1, 1)] {
            drawn(&screen(), columns, rows);
        }
    }

    #[test]
    fn faults_of_links_are_shown_and_leave_room_for_events() {
        let mut screen = screen();
        screen.status.warnings = (2..22).map(|to| format!("links from 1 to {to}: cut")).collect();
        let text = drawn(&screen, 80, 24);
        for part in ["links from 1 to 2: cut", "and 17 more", "became leader"] {
            assert!(text.contains(part), "{part:?} is missing:\n{text}");
        }
    }

    #[test]
    fn messages_do_not_displace_decisions() {
        let mut screen = screen();
        screen.add(vec![sent(3_600_000_200, "AppendEntries"); 10 * MAX_EVENTS]);
        assert!(drawn(&screen, 80, 24).contains("became leader"));
        assert!(screen.events.iter().all(|kept| kept.len() <= MAX_EVENTS));
    }

    #[test]
    fn filters_choose_the_events_and_text_of_nodes_cannot_move_the_cursor() {
        let mut screen = screen();
        screen.next_filter();
        let text = drawn(&screen, 80, 24);
        assert!(text.contains("AppendEntries\\u{1b}[2J") && !text.contains("became leader"), "{text}");
    }

    #[test]
    fn the_chosen_node_is_always_one_of_the_cluster() {
        let mut screen = screen();
        screen.choose(-1);
        assert_eq!(screen.chosen().unwrap().id, NodeId(1));
        (0..9).for_each(|_| screen.choose(1));
        assert_eq!(screen.chosen().unwrap().id, NodeId(5));
        screen.update(status_of((1..=3).map(|id| node(id, Some(1))).collect()));
        assert_eq!(screen.chosen().unwrap().id, NodeId(3), "two nodes have left");
    }
}
