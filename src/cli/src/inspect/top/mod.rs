//! `top`: a cluster in the terminal, live.

mod screen;

use std::io::IsTerminal;
use std::thread;
use std::time::Duration;

use consensusctl_cluster::{
    AttackSpec, Cluster, Error, EventCollector, EventLimits, Fault, KillSignal, NodeState, Partition,
};
use ratatui::crossterm::event::{self, Event as Input, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use screen::Screen;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use crate::{CliContext, CliError, CliResult, interrupted};

/// How often the screen is updated.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// How many events to fetch from a node at once: only the last ones fit on a screen.
const EVENT_LIMITS: EventLimits = EventLimits { first: 100, later: 200 };

/// How often the keyboard is polled.
const KEYBOARD_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) const HELP: &str = "\
Keys:
  up, down     choose a node
  k, r, p      kill it (asks first), restart it, pause or resume it
  c            cut it off from all others
  l            make it Byzantine, or honest again (PBFT)
  h            heal everything: partitions, links, disks, attacks, nodes that are down
  f            choose which events to show
  q            quit

k, r and p need a supervisor.";

pub(crate) async fn run(context: &mut CliContext<'_>) -> CliResult {
    if !std::io::stdout().is_terminal() {
        return Err(CliError::usage("`top` needs a terminal").hint("in scripts, use `status --output json`"));
    }
    let mut cluster = context.cluster().await?;
    // Fails here if nothing answers, while the terminal still shows it.
    let mut screen = Screen::new(cluster.status(false).await?);
    // A signal must not end the program before the terminal is restored.
    let interrupted = interrupted()?;
    let mut terminal =
        ratatui::try_init().map_err(|error| CliError::failed(format!("cannot use the terminal: {error}")))?;
    let ended = tokio::select! {
        ended = watch(&mut cluster, &mut screen, &mut terminal) => ended,
        () = interrupted => Ok(()),
    };
    ratatui::restore();
    ended
}

async fn watch(
    cluster: &mut Cluster,
    screen: &mut Screen,
    terminal: &mut ratatui::DefaultTerminal,
) -> CliResult {
    let mut keys = read_keys();
    let mut collector = EventCollector::new(cluster.access().clone());
    let mut interval = interval(REFRESH_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        terminal
            .draw(|frame| screen.draw(frame))
            .map_err(|error| CliError::failed(format!("cannot draw: {error}")))?;
        tokio::select! {
            input = keys.recv() => match input {
                None => return Ok(()),
                Some(Input::Key(key)) if key.kind == KeyEventKind::Press => {
                    if press(cluster, screen, key).await { return Ok(()) }
                }
                Some(_) => {}
            },
            _ = interval.tick() => {
                match cluster.status(false).await {
                    Ok(status) => screen.update(status),
                    Err(error) => screen.say(&error.to_string()),
                }
                if let Ok(roster) = cluster.roster().await {
                    let (events, _) = collector.collect(&roster, EVENT_LIMITS).await;
                    screen.add(events);
                }
            }
        }
    }
}

/// Reads keys on a thread of its own, because the terminal can only be read by blocking.
fn read_keys() -> mpsc::UnboundedReceiver<Input> {
    let (keys, receiver) = mpsc::unbounded_channel();
    thread::spawn(move || {
        while !keys.is_closed() {
            let Ok(is_ready) = event::poll(KEYBOARD_POLL_INTERVAL) else { return };
            if is_ready {
                let Ok(input) = event::read() else { return };
                let _ = keys.send(input);
            }
        }
    });
    receiver
}

/// Does what a key stands for. Returns whether to quit.
async fn press(cluster: &mut Cluster, screen: &mut Screen, key: KeyEvent) -> bool {
    if let Some(id) = screen.awaiting_kill.take() {
        let answer = if key.code == KeyCode::Char('y') {
            let kill = Fault::Kill { ids: [id].into(), signal: KillSignal::Kill };
            carry_out(cluster, Some(kill)).await.unwrap_or_else(|error| error.to_string())
        } else {
            format!("node {id} was not killed")
        };
        screen.say(&answer);
        return false;
    }
    match key.code {
        KeyCode::Char('q') | KeyCode::Esc => return true,
        KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return true,
        KeyCode::Up => screen.choose(-1),
        KeyCode::Down => screen.choose(1),
        KeyCode::Char('f') => screen.next_filter(),
        // In many programs, this key only moves the cursor.
        KeyCode::Char('k') => {
            screen.awaiting_kill = screen.chosen().map(|node| node.id);
            if let Some(id) = screen.awaiting_kill {
                screen.say(&format!("kill node {id}? [y/N]"));
            }
        }
        KeyCode::Char(key) => match fault_for(screen, key) {
            None => {}
            Some(Ok(fault)) => {
                let said = carry_out(cluster, fault).await;
                screen.say(&said.unwrap_or_else(|error| error.to_string()));
            }
            Some(Err(why)) => screen.say(&why.to_string()),
        },
        _ => {}
    }
    false
}

/// The fault that a key press injects. Returns `None` for an unbound key, and `Some(Ok(None))` for the key that heals
/// all faults.
fn fault_for(screen: &Screen, key: char) -> Option<Result<Option<Fault>, Error>> {
    let node = screen.chosen()?;
    let ids = [node.id].into();
    let fault = match key {
        'h' => return Some(Ok(None)),
        'r' => Fault::Restart { ids, rolling: false },
        'p' if node.state == NodeState::Paused => Fault::Resume { ids },
        'p' => Fault::Pause { ids },
        'c' => {
            let members = screen.status.nodes.iter().map(|node| node.id).collect();
            return Some(
                Partition::isolate(&members, &ids)
                    .map(|partition| Some(Fault::Partition(partition)))
                    .map_err(Into::into),
            );
        }
        'l' => Fault::SetAttack { ids, attack: node.is_honest().then(|| AttackSpec::always(None)) },
        _ => return None,
    };
    Some(Ok(Some(fault)))
}

/// Injects `fault`, or ends all faults if it is `None`. Returns the equivalent CLI commands, for display.
async fn carry_out(cluster: &mut Cluster, fault: Option<Fault>) -> Result<String, Error> {
    let done = match fault {
        Some(fault) => cluster.inject(fault.clone()).await.map(|_| vec![fault.to_string()])?,
        None => cluster.heal().await?,
    };
    let done: Vec<String> = done.iter().map(|words| cluster.command(words).to_string()).collect();
    Ok(if done.is_empty() { "there was nothing to heal".to_owned() } else { done.join("; ") })
}
