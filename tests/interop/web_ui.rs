//! The web UI in a real browser, and what it refuses to everyone else.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use consensusctl_cluster::{FreePorts, free_ports};
use consensusctl_telemetry::{Event, EventKind};
use fantoccini::actions::{InputSource, MouseActions, PointerAction};
use fantoccini::{Client, ClientBuilder, Locator};
use hyper_util::client::legacy::connect::HttpConnector;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};

use crate::support::{Lab, Mode, Running, TIMEOUT, eventually, http, is_installed};

/// The address of the web UI.
fn page_of(lab: &Lab) -> String {
    lab.run(&["ui", "--no-open"]).ok().stdout.trim().to_owned()
}

#[test]
fn only_the_web_ui_itself_is_served() {
    let lab = Lab::up(1, Mode::InProcess);
    let page = page_of(&lab);
    assert_eq!(page_of(&lab), page, "the page is served only once");
    let (address, path) = page.strip_prefix("http://").unwrap().split_once('/').unwrap();
    let path = path.trim_end_matches("#lab");
    let get = |path: &str, headers: &[&str]| http(address, &format!("GET /{path}"), headers, "").0;
    assert_eq!((get(path, &[]), get(&format!("{path}app.js"), &[])), (200, 200));
    assert_eq!(get(&format!("{path}other.js"), &[]), 404);
    for unknown in ["", "app.js", "api/clusters", &format!("{}/api/clusters", "0".repeat(32))] {
        assert_eq!(get(unknown, &[]), 403, "without the token: {unknown}");
    }
    assert_eq!(get(path, &["Host: evil.example"]), 403, "a name that was rebound");

    let kill = |headers: &[&str]| {
        let body = r#"{"do":"kill","ids":[1],"signal":"kill"}"#;
        http(address, &format!("POST /{path}api/clusters/lab/do"), headers, body).0
    };
    let json = "Content-Type: application/json";
    assert_eq!(kill(&[json, "Origin: http://evil.example"]), 403, "a page from elsewhere");
    assert_eq!(kill(&["Content-Type: text/plain"]), 403, "a form of another page");
    assert_eq!(lab.status()["nodes"][0]["state"], "running");
    let down = http(address, &format!("POST /{path}api/clusters/lab/do"), &[json], r#"{"do":"down"}"#);
    assert_eq!(down.0, 409, "{}", down.1);
    let upgrade = r#"{"do":"upgrade","ids":[1],"program":"/bin/false","rolling":false}"#;
    let (code, error) = http(address, &format!("POST /{path}api/clusters/lab/do"), &[json], upgrade);
    assert!(code == 409 && error.contains("the web UI cannot do this"), "{error}");
    let remove = r#"{"do":"remove-member","id":9}"#;
    let (code, error) = http(address, &format!("POST /{path}api/clusters/lab/do"), &[json], remove);
    assert!(code == 409 && error.contains("node 9 is not a member"), "{error}");
    assert_eq!(kill(&[json]), 200);
    assert_eq!(lab.status()["nodes"][0]["state"], "stopped");
}

/// A browser that shows the web UI of a cluster.
struct Browser {
    client: Client,
    driver: Running,
    _port: FreePorts,
    _profile: tempfile::TempDir,
}

impl Drop for Browser {
    /// After a failed test, the browser would outlive its driver.
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.driver.0.id() as i32), Signal::SIGKILL);
    }
}

impl Browser {
    async fn open(page: &str) -> Self {
        let (port, profile) = (free_ports(1).unwrap(), tempfile::tempdir().unwrap());
        let driver = Command::new("chromedriver")
            .arg(format!("--port={}", port.first()))
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let driver = Running(driver);
        let mut args = vec![
            "--headless=new".to_owned(),
            "--disable-gpu".to_owned(),
            "--disable-quic".to_owned(),
            "--no-first-run".to_owned(),
            "--disable-background-networking".to_owned(),
            "--disable-component-update".to_owned(),
            "--disable-sync".to_owned(),
            "--window-size=1300,1400".to_owned(),
            format!("--user-data-dir={}", profile.path().display()),
        ];
        if geteuid().is_root() {
            // Otherwise, Chromium does not start as root.
            args.push("--no-sandbox".to_owned());
        }
        let capabilities = serde_json::json!({"goog:chromeOptions": {"args": args}});
        let serde_json::Value::Object(capabilities) = capabilities else { unreachable!() };
        let address = format!("http://127.0.0.1:{}", port.first());
        let connecting = async {
            loop {
                // The driver needs a moment until it listens.
                if let Ok(client) = ClientBuilder::new(HttpConnector::new())
                    .capabilities(capabilities.clone())
                    .connect(&address)
                    .await
                {
                    return client;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let client = tokio::time::timeout(TIMEOUT, connecting).await.unwrap();
        client.goto(page).await.unwrap();
        let listen = "window.problems = []; addEventListener('error', (event) => problems.push(event.message)); \
                      addEventListener('unhandledrejection', (event) => problems.push(String(event.reason)));";
        client.execute(listen, Vec::new()).await.unwrap();
        Self { client, driver, _port: port, _profile: profile }
    }

    async fn text(&self, element: &str) -> String {
        match self.client.find(Locator::Css(element)).await {
            Ok(element) => element.text().await.unwrap_or_default(),
            Err(_) => String::new(),
        }
    }

    /// Waits until an element's text fulfils a condition, and returns it.
    async fn until(&self, element: &str, what: &str, condition: impl Fn(&str) -> bool) -> String {
        let waiting = async {
            loop {
                let text = self.text(element).await;
                if condition(&text) {
                    return text;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let Ok(text) = tokio::time::timeout(TIMEOUT, waiting).await else {
            panic!("{element} never showed {what}: {:?}", self.text(element).await);
        };
        text
    }

    /// Presses the first button with this text below an element.
    async fn press(&self, below: &str, text: &str) {
        self.click_on(Locator::XPath(&format!("//*[@id='{below}']//button[normalize-space()='{text}']")))
            .await;
    }

    async fn click(&self, element: &str) {
        self.click_on(Locator::Css(element)).await;
    }

    async fn click_on(&self, locator: Locator<'_>) {
        let waiting = async {
            loop {
                // The page may replace the element at any time.
                if let Ok(element) = self.client.find(locator).await
                    && element.click().await.is_ok()
                {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting)
            .await
            .unwrap_or_else(|_| panic!("cannot click on {locator:?}"));
    }

    /// Chooses an option of a `select`, as soon as it is offered.
    async fn choose(&self, select: &str, value: &str) {
        self.click(&format!("{select} option[value='{value}']")).await;
    }

    async fn count(&self, elements: &str) -> usize {
        self.client.find_all(Locator::Css(elements)).await.unwrap().len()
    }

    /// Closes the browser, and checks that the page had no errors.
    async fn close(self) {
        let problems = self.client.execute("return window.problems", Vec::new()).await.unwrap();
        self.client.clone().close().await.unwrap();
        assert_eq!(problems, serde_json::json!([]));
    }

    /// Draws a line from one place of the circle to another, both relative to its centre.
    async fn draw(&self, from: (f64, f64), to: (f64, f64)) {
        let element = self.client.find(Locator::Css("#ring svg")).await.unwrap();
        let to_point = |(x, y): (f64, f64)| PointerAction::MoveToElement {
            element: element.clone(),
            duration: Some(Duration::from_millis(50)),
            x,
            y,
        };
        let left = fantoccini::actions::MOUSE_BUTTON_LEFT;
        let actions = MouseActions::new("mouse".to_owned())
            .then(to_point(from))
            .then(PointerAction::Down { button: left })
            .then(to_point((from.0, 0.0)))
            .then(to_point(to))
            .then(PointerAction::Up { button: left });
        self.client.perform_actions(actions).await.unwrap();
    }
}

/// The leader in the headline.
fn leader(headline: &str) -> Option<&str> {
    headline.strip_prefix("leader ")?.split([',', ';']).next()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_can_be_watched_and_broken_in_the_browser() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::up(3, Mode::Processes);
    let browser = Browser::open(&page_of(&lab)).await;
    let headline = browser.until("#headline", "a leader", |text| leader(text).is_some()).await;
    let first = leader(&headline).unwrap().to_owned();
    let id: u64 = first.parse().unwrap();
    eventually("`status` shows the same leader", || (lab.status()["leader"] == id).then_some(()));

    // A write, and its way through every message.
    browser.press("store-form", "put").await;
    browser.until("#event", "the command", |text| text.contains("put colour=green")).await;
    let follow = browser.client.find(Locator::Css("#event button")).await.unwrap();
    follow.click().await.unwrap();
    let way = browser
        .until("#event", "the way of the command", |text| text.starts_with("The way of command"))
        .await;
    let events: usize = way.split(": ").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
    assert!(events > 10, "messages to both followers, their answers, and commits: {way}");
    assert_eq!(lab.get("colour"), "green");

    // Another node takes over, and the old leader comes back.
    let node = format!(".node[data-node='{first}']");
    browser.client.find(Locator::Css(&node)).await.unwrap().click().await.unwrap();
    browser.press("controls", "kill").await;
    let is_other = |text: &str| leader(text).is_some_and(|now| now != first);
    browser.until("#headline", "another leader", is_other).await;
    browser
        .until("#commands", "the same command", |text| text.contains(&format!("consensusctl kill {first}")))
        .await;
    browser.press("controls", "start").await;
    browser.until("#headline", "a healthy cluster", |text| text.ends_with("healthy")).await;

    // A line from top to bottom, left of the centre, separates node 3 from the others.
    browser.draw((-60.0, -160.0), (-60.0, 160.0)).await;
    browser.until("#reasons", "the partition", |text| text.contains("the network is split")).await;
    assert_eq!(lab.status()["nodes"][2]["cut_off_from"], serde_json::json!([1, 2]));
    browser.client.find(Locator::Id("heal")).await.unwrap().click().await.unwrap();
    browser.until("#headline", "a healthy cluster", |text| text.ends_with("healthy")).await;

    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lesson_can_be_taken_in_the_browser() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::up(1, Mode::InProcess);
    let browser = Browser::open(&page_of(&lab)).await;
    browser.press("lesson", "The three phases of PBFT").await;
    browser.press("lesson", "run this command").await;
    browser.until("#lesson", "the output", |text| text.contains("OK")).await;
    browser.client.find(Locator::Css("#lesson input[value='1']")).await.unwrap().click().await.unwrap();
    browser.press("lesson", "answer").await;
    browser.until("#lesson output", "the right answer", |text| text.starts_with("No: three.")).await;
    browser.client.find(Locator::Css("#lesson input[value='2']")).await.unwrap().click().await.unwrap();
    browser.press("lesson", "answer").await;
    browser.until("#lesson output", "praise", |text| text.starts_with("Right.")).await;
    browser.press("lesson", "end the lesson").await;
    browser.until("#headline", "the old cluster", |text| text.starts_with("leader 1")).await;
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn links_get_every_fault_that_the_command_line_has() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::up(3, Mode::InProcess);
    let browser = Browser::open(&page_of(&lab)).await;
    browser.click("#links summary").await;
    browser.choose("[name=to]", "1").await;
    browser.press("links", "apply").await;
    browser.until("#link-answer", "the refusal", |text| text.contains("no link to itself")).await;

    browser.choose("[name=to]", "2").await;
    browser.click("[name=both]").await;
    for (effect, words) in [
        ("cut", "cut"),
        ("lose", "20% lost"),
        ("delay", "delayed by 50ms"),
        ("duplicate", "20% duplicated"),
        ("reorder", "20% held back for 50ms"),
        ("throttle", "at most 65536 bytes per second"),
    ] {
        browser.choose("[name=effect]", effect).await;
        browser.press("links", "apply").await;
        browser.until("#reasons", words, |text| text.contains(&format!("from 1 to 2: {words}"))).await;
        browser.until("#commands", effect, |text| text.contains(&format!("--{effect}"))).await;
    }
    assert_eq!((browser.count(".fault[data-way='1>2']").await, browser.count(".fault").await), (1, 1));

    browser.click("[name=both]").await;
    browser.choose("[name=kind]", "AppendEntries").await;
    browser.press("links", "apply").await;
    browser
        .until("#reasons", "the way back", |text| text.contains("from 2 to 1: AppendEntries at most"))
        .await;
    browser.press("links", "mend all links").await;
    browser.until("#commands", "the command", |text| text.contains("link heal")).await;
    assert_eq!(lab.run(&["link", "show"]).ok().stdout, "links: no faults\n");
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_web_ui_finds_a_new_cluster_and_shows_its_checkpoints() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::up(1, Mode::InProcess);
    let browser = Browser::open(&page_of(&lab)).await;
    browser.until("#headline", "a leader", |text| leader(text).is_some()).await;
    let mut other = Lab::of("pbft", 4, Mode::InProcess);
    other.name = "other".to_owned();
    other.write_config("[pbft]\ncheckpoint_interval = 4\n");
    lab.run(&["cluster", "up", "--in-process", "--config", other.config().to_str().unwrap()]).ok();
    browser.choose("#cluster", "other").await;
    let markup = "<img src=x><b>bold</b>";
    for _ in 0..5 {
        lab.run(&["kv", "put", "colour", markup, "--cluster", "other", "--timeout", "30s"]).ok();
    }
    let status = lab.run(&[
        "wait",
        "--until",
        "converged",
        "--timeout",
        "60s",
        "--cluster",
        "other",
        "--output",
        "json",
    ]);
    let stable = status.ok().json()["nodes"][0]["applied"].as_u64().unwrap() as usize / 4 * 4;
    let limits = format!(" {stable} {stable} to {}", stable + 256);
    browser.until("#slots", "the watermarks", |text| text.matches(&limits).count() == 4).await;
    assert_eq!(browser.count("#slots .covered").await, 4 * stable, "at each of four replicas");

    browser.press("store-form", "get").await;
    browser.until("#answer", "the value as text", |text| text.starts_with(markup)).await;
    lab.run(&["cluster", "down", "--wipe", "--cluster", "other"]).ok();
    browser.until("#cluster", "that it is gone", |text| text.contains("other (deleted)")).await;
    browser.close().await;
}

/// Notes when the headline changes, in milliseconds since the Unix epoch.
const NOTE_HEADLINES: &str = "
    const headline = document.getElementById('headline');
    window.headlines = [];
    new MutationObserver(() => headlines.push([Date.now(), headline.textContent])).observe(headline, { childList: true });";

/// The delay depends on the load of the machine, so only `tests/browser/run` limits it.
#[tokio::test(flavor = "multi_thread")]
async fn the_web_ui_shows_the_winner_of_an_election() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::up(3, Mode::Processes);
    let browser = Browser::open(&page_of(&lab)).await;
    let headline = browser.until("#headline", "a leader", |text| leader(text).is_some()).await;
    let old = leader(&headline).unwrap();
    browser.client.execute(NOTE_HEADLINES, Vec::new()).await.unwrap();
    lab.run(&["kill", old]).ok();
    // On a busy machine, there may be further elections.
    let leads = |id: &str| id.parse().is_ok_and(|id: u64| lab.status()["leader"] == id);
    browser.until(".node.leads .name", "the new leader", leads).await;
    let headline = browser.until("#headline", "the new leader", |text| leader(text).is_some_and(leads)).await;
    let new = leader(&headline).unwrap();
    assert_ne!(new, old);

    let elected = eventually("the election is in the log", || {
        let log = std::fs::read_to_string(lab.log(new.parse().unwrap())).ok()?;
        let line = log.lines().rfind(|line| line.contains("became leader"))?;
        humantime::parse_rfc3339(line.split(' ').next()?).ok()
    });
    let headlines = browser.client.execute("return headlines", Vec::new()).await.unwrap();
    let headlines: Vec<(f64, String)> = serde_json::from_value(headlines).unwrap();
    let delay = headlines
        .iter()
        .filter(|(_, text)| leader(text) == Some(new))
        .find_map(|(ms, _)| (UNIX_EPOCH + Duration::from_secs_f64(ms / 1e3)).duration_since(elected).ok());
    println!("time from the election of node {new} to the headline: {delay:.0?}");
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_changed_and_a_backup_is_saved_in_the_browser() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    // New members take the next ports, so two more are reserved than the cluster begins with.
    let mut lab = Lab::new(5, Mode::InProcess);
    lab.ports.truncate(3);
    lab.write_config("");
    lab.start().ok();
    lab.put("colour", "blue");
    let browser = Browser::open(&page_of(&lab)).await;
    browser.until("#headline", "a leader", |text| leader(text).is_some()).await;
    browser.click("#members summary").await;
    browser.press("members", "add a learner").await;
    browser.until("#commands", "the command", |text| text.contains("member add --learner")).await;
    browser.until(".node[data-node='4'] .notes", "the learner", |text| text.contains("learner")).await;
    browser.client.execute("window.asked = 0; window.confirm = () => ++asked > 0", Vec::new()).await.unwrap();
    for (verb, id) in [("promote", 4), ("recover", 2), ("replace", 4), ("remove", 5)] {
        browser.click(&format!("[aria-label='{verb} node {id}']")).await;
        browser.until("#commands", verb, |text| text.contains(&format!("member {verb} {id}"))).await;
    }
    assert_eq!(browser.client.execute("return asked", Vec::new()).await.unwrap(), 3, "before data is taken");
    let members = lab.run(&["member", "list", "--output", "json"]).ok().json();
    assert_eq!(members["members"].as_array().unwrap().len(), 3);

    browser.click(".node[data-node='1']").await;
    browser
        .until("#inspector", "disk and clock", |text| {
            text.contains("latest fsync") && text.contains("ahead of")
        })
        .await;

    lab.wait_until("healthy");
    browser.click("#backup").await;
    let saved = browser.until("#answer", "the backup", |text| text.starts_with("saved ")).await;
    browser.close().await;
    lab.run(&["cluster", "down", "--wipe"]).ok();
    let file = saved.trim_start_matches("saved ").split(": ").next().unwrap();
    assert_eq!(lab.run(&["backup", "verify", file, "--output", "json"]).ok().json()["keys"], 1);
}

/// A message that has arrived: its sender, when it was sent, its receiver, and when it arrived.
type Arrow = (String, u64, String, u64);

/// Reads the arrows back from where the diagram draws them.
const DRAWN_ARROWS: &str = "
    diagram.hidden.clear();
    diagram.most = Number.MAX_SAFE_INTEGER;
    diagram.showAll();
    diagram.draw();
    const lanes = diagram.lanes();
    const place = (y) => lanes[(y - AXIS) / diagram.laneHeight(lanes.length) - 0.5];
    const time = (x) => Math.round(diagram.at(x));
    return diagram.items.filter(({ y1, y2 }) => y1 !== y2 && place(y1) && place(y2))
        .map(({ x1, y1, x2, y2 }) => [place(y1), time(x1), place(y2), time(x2)]);";

/// The messages that have arrived according to the output of `sim --trace`. Of duplicates, the first one counts.
fn recorded_arrows(trace: &str) -> Vec<Arrow> {
    let (mut sent, mut arrows) = (BTreeMap::new(), Vec::new());
    for event in trace.lines().filter_map(|line| serde_json::from_str::<Event>(line).ok()) {
        if event.kind == EventKind::Send {
            sent.insert(event.id, event);
        } else if event.kind == EventKind::Receive
            && let Some(origin) = sent.remove(&event.id)
        {
            arrows.push((origin.place, origin.at_us, event.place, event.at_us));
        }
    }
    arrows.sort();
    arrows
}

#[tokio::test(flavor = "multi_thread")]
async fn the_diagram_draws_exactly_the_messages_that_the_simulator_delivered() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::new(1, Mode::InProcess);
    let file = lab.dir.path().join("run.html").display().to_string();
    let run = ["sim", "--seed", "1", "--nodes", "3", "--time", "3s", "--faults=-members"];
    let mut recorded =
        recorded_arrows(&lab.run(&[&run[..], &["--trace", "--output", "json"]].concat()).ok().stdout);
    lab.run(&[&run[..], &["--html", &file]].concat()).ok();
    // Unlike those of a module, the variables of a plain script are visible to the test.
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace(" type=\"module\"", "")).unwrap();
    let browser = Browser::open(&format!("file://{file}")).await;
    let drawn = async || {
        let arrows = browser.client.execute(DRAWN_ARROWS, Vec::new()).await.unwrap();
        let mut arrows: Vec<Arrow> = serde_json::from_value(arrows).unwrap();
        arrows.sort();
        arrows
    };
    let all = recorded.len();
    assert_eq!(drawn().await, recorded);

    // All messages may be those of the leader.
    let concerns = |(from, _, to, _): &Arrow, place: &str| from == place || to == place;
    let arrows_of = |place: &&str| recorded.iter().filter(|arrow| concerns(arrow, place)).count();
    let follower = ["n1", "n2", "n3"].into_iter().min_by_key(arrows_of).unwrap();
    browser.choose("#place", follower).await;
    recorded.retain(|arrow| concerns(arrow, follower));
    assert!((20..all).contains(&recorded.len()), "{} of {all}", recorded.len());
    assert_eq!(drawn().await, recorded);
    browser.close().await;
}
