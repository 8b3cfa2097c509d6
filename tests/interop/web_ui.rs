//! The web UI in a real browser, and what it refuses to everyone else.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use consensusctl_telemetry::{Event, EventKind};
use fantoccini::Locator;
use fantoccini::key::Key;

use crate::browser::Browser;
use crate::support::{Lab, Mode, eventually, http, is_installed};

/// A seed with which `corrupt-signature` affects all kinds of messages in views 0 to 15. With the default seed, which
/// differs between clusters, the attack may spare all votes of a view.
const CORRUPT_ALL_SEED: &str = "28128";

/// The pause between repeated puts, during which the page shows the story of the last put.
const PUT_INTERVAL: Duration = Duration::from_secs(5);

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

/// The leader in the headline.
fn leader(headline: &str) -> Option<&str> {
    headline.strip_prefix("leader ")?.split([',', ';']).next()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_can_be_watched_and_broken_in_the_browser() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    // Only the test ends a leader's term, also on a busy machine.
    let lab = Lab::new(3, Mode::Processes);
    lab.write_config("[raft]\nelection_timeout_min_ms = 2000\nelection_timeout_max_ms = 3000\n");
    lab.start().ok();
    let browser = Browser::open(&page_of(&lab)).await;
    let is_same = |id: &str| id.parse().is_ok_and(|id: u64| lab.status()["leader"] == id);
    browser.until("#headline", "the leader of `status`", |text| leader(text).is_some_and(is_same)).await;
    browser.is_accessible().await;

    // A write: its quorum, and its entry in every log.
    browser.press("cards", "Write a key").await;
    browser.sees("#story", "put colour=green").await;
    browser.sees("#story", "durable copies").await;
    browser.until("#slots", "three entries", |text| text.matches("colour=green").count() == 3).await;
    assert_eq!(lab.get("colour"), "green");

    // The key browser, with a history and a lease.
    lab.put("colour", "red");
    let lease = lab.run(&["kv", "lease", "grant", "600s"]).ok().stdout;
    lab.run(&["kv", "put", "held", "1", "--lease", lease.trim()]).ok();
    browser.tab("keys").await;
    browser.sees("#key-list", "600 s").await;
    browser.press("key-list", "colour").await;
    browser.until("#key-list", "both versions", |text| text.contains("3 2 red\n2 1 green")).await;
    browser.is_accessible().await;
    browser.tab("charts").await;
    browser.sees("#chart-list", "per second").await;
    browser.is_accessible().await;

    // Another node takes over with the votes of the two that are left, and the old leader comes back.
    lab.wait_until("healthy");
    let first = lab.status()["leader"].to_string();
    browser.click(&format!(".node[data-node='{first}']")).await;
    browser.press("controls", "Kill").await;
    let others: Vec<_> = ["1", "2", "3"].into_iter().filter(|id| *id != first).collect();
    browser
        .sees("#summary", &format!("has 2 of 3 votes (from {}) and becomes leader", others.join(", ")))
        .await;
    browser.sees("#commands", &format!("consensusctl kill {first}")).await;
    browser.is_accessible().await;
    browser.press("controls", "Start").await;
    browser.until("#headline", "a healthy cluster", |text| text.ends_with("healthy")).await;

    // A line from top to bottom, left of the centre, separates node 3 from the others.
    browser.draw((-45.0, -110.0), (-45.0, 110.0)).await;
    browser.sees("#reasons", "the network is split").await;
    assert_eq!(lab.status()["nodes"][2]["cut_off_from"], serde_json::json!([1, 2]));
    assert_eq!(browser.count(".side").await, 2);
    browser.click("#heal").await;
    browser.until("#headline", "a healthy cluster", |text| text.ends_with("healthy")).await;

    // The delay is the link's, and not the sender's.
    browser.click("#deselect").await;
    browser.press("cards", "Slow down a link").await;
    browser
        .until("#story", "a slow message", |text| {
            text.contains(" takes ") && text.contains(" to reach node ")
        })
        .await;
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_web_ui_shows_the_phases_of_a_put_and_who_lied_and_how() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    lab.write_config("");
    lab.start().ok();
    let browser = Browser::open(&page_of(&lab)).await;
    browser.press("cards", "Write a key").await;
    let in_order = |text: &str| {
        let names: String = text.split_whitespace().collect();
        names
            .split_once("PRE-PREPARE")
            .and_then(|(_, rest)| rest.split_once("PREPARE"))
            .is_some_and(|(_, rest)| rest.contains("COMMIT"))
    };
    browser.until("#diagram", "three phases", in_order).await;

    browser.press("cards", "Make the primary lie").await;
    let summary = browser.sees("#summary", " lies: its PRE-PREPARE for sequence ").await;
    assert!(browser.count(".arrow.conflicts").await >= 2);
    let liar = summary.split(' ').nth(1).unwrap();
    browser.sees("#convictions", &format!("Node {liar} lied.")).await;
    let marked = browser.client.find_all(Locator::Css(".charge[open] .differs th")).await.unwrap();
    assert!(!marked.is_empty());
    browser.is_accessible().await;

    lab.run(&["byzantine", "set", liar, "corrupt-signature", "--seed", CORRUPT_ALL_SEED]).ok();
    // A replica that lags may not vote on a put, and a later episode may replace the put's story.
    let keep_putting = async {
        loop {
            browser.press("store-form", "Put").await;
            tokio::time::sleep(PUT_INTERVAL).await;
        }
    };
    let refusal = format!("from node {liar}: a signature is invalid");
    tokio::select! {
        _ = browser.sees("#story", &refusal) => {}
        () = keep_putting => {}
    }
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lesson_plays_on_the_simulator_and_can_be_rewound() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::up(1, Mode::InProcess);
    let processes = lab.processes();
    let browser = Browser::open(&page_of(&lab)).await;
    browser.tab("lessons").await;
    browser.press("lesson", "Figure 8: stored on a majority, and lost").await;
    browser.sees("#lesson h3", "page 1 of ").await;
    // The address names the lesson, so another browser gets the same page.
    let address = browser.client.current_url().await.unwrap();
    drop(browser);
    let browser = Browser::open(address.as_str()).await;
    for (page, labels) in [(1, "XX"), (2, "XXY"), (3, "XZXXY"), (4, "YYYYY"), (5, "XZXZXZY")] {
        browser.sees("#lesson h3", &format!("page {page} of ")).await;
        browser.sees("#play", "Play").await;
        let shown =
            "return [...document.querySelectorAll('.slot .label')].map((it) => it.textContent).join('')";
        assert_eq!(browser.evaluate(shown).await, labels, "page {page}");
        if page < 5 {
            browser.click("#next").await;
        }
    }
    browser.press("lesson", "Yes").await;
    browser.sees("#lesson output", "No, the answer is “No”.").await;
    browser.is_accessible().await;

    let picture = browser.text("#run").await;
    browser.evaluate("const time = document.getElementById('time'); time.value = 0; time.dispatchEvent(new Event('change'))").await;
    browser.sees("#clock", "0.000 s").await;
    assert_eq!(browser.count(".slot .label").await, 0);
    browser.press("lesson", "Again").await;
    browser.sees("#lesson", "Can node 5 win an election?").await;
    assert_eq!(browser.text("#run").await, picture);
    assert_eq!(lab.processes(), processes);
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_experiment_says_if_it_has_not_had_its_effect() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::up(1, Mode::InProcess);
    let page = page_of(&lab);
    let (root, _) = page.rsplit_once('/').unwrap();
    let browser = Browser::open(&format!("{root}/playground.html#until=1000000")).await;
    browser.press("cards", "Cut off the leader mid-write").await;
    // The run is paused, so the leader is down before it has appended the write.
    browser.sees("#commands", "kv put").await;
    browser.click(".node.leads").await;
    browser.press("controls", "Kill").await;
    browser.click("#deselect").await;
    browser.click("#play").await;
    browser.sees("#missed", "has no entry to lose").await;
    browser.click("#heal").await;
    browser.until("#missed", "no remark", str::is_empty).await;
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lie_about_a_put_from_the_command_line_is_told_in_few_steps() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    // With the default timer, a busy machine can cost node 1 its office before the put.
    lab.write_config("[pbft]\nrequest_timer_ms = 20000\n");
    lab.start().ok();
    lab.run(&["byzantine", "set", "1", "equivocate"]).ok();
    lab.put("colour", "green");
    lab.wait_until("converged");
    assert_eq!(lab.get("colour"), "green");
    let browser = Browser::open(&page_of(&lab)).await;
    // The page names a digest until a node's log has shown what the digest stands for.
    let summary = browser.sees("#summary", "“put colour=green” to node").await;
    assert!(summary.contains("1 lies: ") && summary.contains("“nothing” to node"), "{summary}");
    let story = browser.sees("#story", "is convicted").await;
    assert!(browser.count("#story li").await <= 8 && !story.contains("probe"), "{story}");
    let listed = lab.run(&["evidence", "list", "--output", "json"]).ok().json();
    let about_the_put = listed["convictions"].as_array().unwrap().iter().filter(|piece| piece["epoch"] == 0);
    assert_eq!(about_the_put.count(), 1, "{listed}");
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
    browser.press("links", "Apply").await;
    browser.until("#answer", "the refusal", |text| text.contains("no link to itself")).await;

    browser.choose("[name=to]", "2").await;
    browser.click("[name=both]").await;
    for (effect, words) in [
        ("cut", "cut"),
        ("lose", "20% lost"),
        ("delay", "delayed by 150ms"),
        ("duplicate", "20% duplicated"),
        ("reorder", "20% held back for 150ms"),
        ("throttle", "at most 65536 bytes per second"),
    ] {
        browser.choose("[name=effect]", effect).await;
        browser.press("links", "Apply").await;
        browser.until("#reasons", words, |text| text.contains(&format!("from 1 to 2: {words}"))).await;
        browser.until("#commands", effect, |text| text.contains(&format!("--{effect}"))).await;
    }
    assert_eq!((browser.count(".fault[data-way='1>2']").await, browser.count("#ring .fault").await), (1, 1));

    browser.click("[name=both]").await;
    browser.choose("[name=kind]", "AppendEntries").await;
    browser.press("links", "Apply").await;
    browser
        .until("#reasons", "the way back", |text| text.contains("from 2 to 1: AppendEntries at most"))
        .await;
    browser.press("links", "Heal all links").await;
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
    browser.click(".node[data-node='2']").await;
    let has_moved = |text: &str| {
        let number =
            |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
        number("stable checkpoint")
            .is_some_and(|stable| stable >= 4 && number("high water mark") == Some(stable + 256))
    };
    browser.until("#inspector", "a checkpoint and its window", has_moved).await;
    browser.sees("#slots", "colour=<img").await;

    browser.press("store-form", "Get").await;
    browser.until("#answer", "the value as text", |text| text.starts_with(markup)).await;
    lab.run(&["cluster", "down", "--wipe", "--cluster", "other"]).ok();
    browser.until("#cluster", "that it is gone", |text| text.contains("other (deleted)")).await;
    browser.close().await;
}

/// A script that notes each action that the page sends, and each question, to which it gives the answer `agrees`.
const NOTE_ACTIONS: &str = "
    Object.assign(window, { sent: [], asked: [], agrees: false });
    window.confirm = (question) => asked.push(question) && agrees;
    const send = window.fetch;
    window.fetch = (path, options) => {
        if (path.endsWith('/do')) {
            const { do: verb, key, value } = JSON.parse(options.body);
            sent.push([path.split('/').at(-2), verb, key, value].join(' ').trim());
        }
        return send(path, options);
    };";

/// The actions that the page has sent since the last call.
async fn sent(browser: &Browser) -> Vec<String> {
    serde_json::from_value(browser.evaluate("return sent.splice(0)").await).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_form_changes_only_the_key_that_the_user_chose_and_only_once() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::up(1, Mode::InProcess);
    let long = "k".repeat(300);
    for (key, value) in [("colour", "mine"), ("doomed", "1"), ("lines", "a\nb"), (&long, "2")] {
        lab.put(key, value);
    }
    let browser = Browser::open(&page_of(&lab)).await;
    browser.until("#headline", "a leader", |text| leader(text).is_some()).await;
    browser.evaluate(NOTE_ACTIONS).await;
    let enter = Key::Enter.to_string();

    browser.type_into("#store-form [name=key]", &enter).await;
    browser.sees("#answer", "mine").await;
    assert_eq!(sent(&browser).await, ["lab get colour"]);

    // The first click is still on its way when the second comes, or it is not.
    browser.double_click("#store-form [value=put]").await;
    browser.sees("#answer", "written").await;
    let put = "document.querySelector('#store-form [value=put]')";
    browser
        .evaluate(&format!("{put}.dispatchEvent(new MouseEvent('click', {{ detail: 2, cancelable: true }}))"))
        .await;
    assert_eq!(sent(&browser).await, ["lab put colour green"]);

    browser.tab("keys").await;
    browser.press("key-list", "doomed").await;
    browser.press("store-form", "Delete").await;
    // The form can hold neither this value nor this key.
    browser.press("key-list", "lines").await;
    browser.press("store-form", "Put").await;
    browser.press("key-list", &format!("{}…", &long[..200])).await;
    browser.press("store-form", "Delete").await;
    let questions = ["Delete the key “doomed”?", "Store an empty value under “lines”?"];
    assert_eq!(browser.evaluate("agrees = true; return asked").await, serde_json::json!(questions));
    browser.press("key-list", "doomed").await;
    browser.press("store-form", "Delete").await;
    browser.sees("#answer", "deleted").await;
    assert_eq!(sent(&browser).await, ["lab delete doomed"]);

    browser.tab("details").await;
    browser.press("cards", "Write a key").await;
    browser.sees("#answer", "written").await;
    assert_eq!(sent(&browser).await, ["lab put colour green"], "an experiment leaves the chosen key alone");

    browser.click(".node[data-node='1']").await;
    browser.type_into("#controls select", &Key::Down.to_string()).await;
    assert_eq!(sent(&browser).await, [""; 0], "looking through the faults injects none");
    browser.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn actions_go_only_to_the_cluster_that_the_address_names_and_the_page_shows() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::up(1, Mode::InProcess);
    let mut other = Lab::new(1, Mode::InProcess);
    other.name = "other".to_owned();
    other.write_config("");
    let page = page_of(&lab);
    lab.run(&["cluster", "up", "--in-process", "--config", other.config().to_str().unwrap()]).ok();
    let browser = Browser::open(&page.replace("#lab", "#missing")).await;
    browser.sees("#cluster", "missing (deleted)").await;
    assert_eq!(
        browser.text("#links").await,
        "",
        "the cards will appear in this place, and would get its click"
    );
    browser.evaluate(NOTE_ACTIONS).await;
    for name in ["lab", "other", "missing"] {
        let change = format!(
            "return new Promise((done) => {{
                addEventListener('hashchange', () => done(document.getElementById('heal').click()), {{ once: true }});
                location.hash = '{name}';
            }})"
        );
        browser.evaluate(&change).await;
        assert_eq!(sent(&browser).await, [""; 0], "the page does not show {name} yet");
        if name != "missing" {
            browser.until("#headline", "a leader", |text| leader(text).is_some()).await;
            browser.press("store-form", "Put").await;
            browser.sees("#answer", "written").await;
            assert_eq!(sent(&browser).await, [format!("{name} put colour green")]);
        }
    }
    browser.close().await;
    lab.run(&["cluster", "down", "--wipe", "--cluster", "other"]).ok();
}

/// A script that notes when the headline changes, in milliseconds since the Unix epoch.
const NOTE_HEADLINES: &str = "
    const headline = document.getElementById('headline');
    window.headlines = [];
    new MutationObserver(() => headlines.push([Date.now(), headline.textContent])).observe(headline, { characterData: true, subtree: true });";

/// The delay until the winner is shown depends on the load of the machine, so only `tests/browser/run` limits it.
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
    browser.press("members", "Add a learner").await;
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

/// JavaScript that draws all events in the message diagram, and returns each arrow's sender, send time, receiver and
/// arrival time.
const DRAWN_ARROWS: &str = "
    const axis = document.getElementById('axis');
    axis.value = 'time';
    axis.dispatchEvent(new Event('change'));
    app.showSelection({ events: app.timeline.events });
    const lanes = new Map([...document.querySelectorAll('.names text:not(.note)')].map((name) => [name.getAttribute('y'), name.textContent]));
    return [...document.querySelectorAll('.arrow:not(.lost)')].map((arrow) => {
        const [, sent, to, received] = arrow.dataset.arrow.split(' ');
        return `${lanes.get(/ ([\\d.]+)l/.exec(arrow.querySelector('.shaft').getAttribute('d'))[1])} ${sent} node ${to} ${received}`;
    }).filter((arrow) => !/client/.test(arrow));";

/// The messages that have arrived according to the output of `sim --trace`. Of duplicates, the first one counts.
fn recorded_arrows(trace: &str) -> BTreeSet<String> {
    let mut sent = BTreeMap::new();
    let mut arrows = BTreeSet::new();
    for event in trace.lines().filter_map(|line| serde_json::from_str::<Event>(line).ok()) {
        let Some(key) = event.message_key() else { continue };
        if event.kind() == EventKind::Send {
            sent.insert(key, event);
        } else if let Some(origin) = sent.remove(&key) {
            let from = key.from.node().unwrap();
            let to = key.to.node().unwrap();
            arrows.insert(format!("node {from} {} node {to} {}", origin.at_us, event.at_us));
        }
    }
    arrows
}

#[tokio::test(flavor = "multi_thread")]
async fn a_picture_has_exactly_the_delivered_messages_and_opens_on_its_verdict() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::new(1, Mode::InProcess);
    let file = lab.dir.path().join("run.html").display().to_string();
    let run = ["sim", "--seed", "1", "--nodes", "3", "--time", "3s", "--faults=-members"];
    let recorded =
        recorded_arrows(&lab.run(&[&run[..], &["--trace", "--output", "json"]].concat()).ok().stdout);
    lab.run(&[&run[..], &["--html", &file]].concat()).ok();
    // Unlike those of a module, the variables of a plain script are visible to the test.
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace(" type=\"module\"", "")).unwrap();
    let browser = Browser::open(&format!("file://{file}")).await;
    let drawn: BTreeSet<String> = serde_json::from_value(browser.evaluate(DRAWN_ARROWS).await).unwrap();
    assert!(recorded.len() > 100);
    assert_eq!(drawn, recorded);

    lab.run(&["sim", "--seed", "3", "--time", "10s", "--html", &file]).ok();
    browser.client.refresh().await.unwrap();
    browser.sees("#overview h2", "no invariant was violated").await;
    browser.is_accessible().await;
    browser.click("#overview td button:enabled").await;
    browser.until("#story", "what followed the fault", |text| !text.is_empty()).await;

    // Two liars among four replicas make the others commit different batches.
    let liars =
        "sim --protocol pbft --nodes 4 --time 6s --malicious 1=equivocate --malicious 4=accomplice --seed";
    let fails = |seed: &&str| {
        lab.run(&[&liars.split(' ').collect::<Vec<_>>()[..], &[seed, "--html", &file]].concat()).code == 3
    };
    assert!(["1", "2", "3", "4", "5"].iter().any(fails));
    browser.client.refresh().await.unwrap();
    browser.sees("#overview h2", "greement violated").await;
    browser.is_accessible().await;
    browser.press("overview", "Show the failure").await;
    browser.sees("#summary", "agreement violated").await;
    assert!(browser.count(".arrow.order.conflicts").await >= 2);
    browser.sees("#log-note", "nodes 2 and 3 have committed different commands").await;
    assert_eq!(browser.count(".slot.conflict").await, 2);
    browser.is_accessible().await;
}

/// JavaScript that selects each episode of a trace's timeline in turn, and returns the leaders, faults, lies and steps
/// that the page shows.
const FINDINGS: &str = "
    const found = { leaders: [], faults: [], lies: [], steps: [] };
    for (const [number, { events }] of app.timeline.episodes().entries()) {
        app.showSelection({ events });
        const read = (selector, describe) =>
            [...document.querySelectorAll(selector)].map((element) => `episode ${number}: ${describe(element)}`);
        found.leaders.push(...read('.callout.election', (callout) => callout.textContent));
        found.faults.push(...read('.mark.fault, .mark.heal', (mark) => mark.getAttribute('class')));
        found.lies.push(...read('.names .lies, #story .conviction span', (liar) => liar.textContent));
        found.lies.push(...read('.arrow.conflicts', (arrow) => arrow.dataset.arrow));
        found.steps.push(...read('#story li:not(.plain)', (step) => step.className));
    }
    return found;";

/// A copy of a trace's HTML page in which the text of every event, message and request is replaced by `x`.
fn without_texts(page: &str) -> String {
    let (_, rest) = page.split_once("id=\"data\">").unwrap();
    let (data, _) = rest.split_once("</script>").unwrap();
    let mut run: serde_json::Value = serde_json::from_str(data).unwrap();
    for event in run["events"].as_array_mut().unwrap() {
        for field in ["/text", "/summary", "/operation/text", "/quorum/votes", "/quorum/effect"] {
            if let Some(text) = event.pointer_mut(field) {
                *text = "x".into();
            }
        }
    }
    page.replace(data, &run.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_leaders_faults_and_lies_are_found_without_the_texts_of_events() {
    if !is_installed("chromedriver", "chromium-driver") {
        return;
    }
    let lab = Lab::new(1, Mode::InProcess);
    let file = lab.dir.path().join("run.html").display().to_string();
    let crashes = "protocol=raft&nodes=3&until=4000000&do=1000000:kill+1;1500000:pause+2;2000000:heal";
    let equivocation = "protocol=pbft&until=5000000&do=500000:kv+put+a+1+--node+1;\
                        1001000:byzantine+set+1+equivocate;1001000:kv+put+a+2+--node+2";
    for (link, has_lies) in [(crashes, false), (equivocation, true)] {
        lab.run(&["sim", "--link", link, "--html", &file]).ok();
        // Unlike those of a module, the variables of a plain script are visible to the test.
        let page = std::fs::read_to_string(&file).unwrap().replace(" type=\"module\"", "");
        std::fs::write(&file, &page).unwrap();
        let browser = Browser::open(&format!("file://{file}")).await;
        let found = browser.evaluate(FINDINGS).await;
        let has = |what: &str| !found[what].as_array().unwrap().is_empty();
        assert!(has("leaders") && has("faults") && has("steps"), "{link}: {found}");
        assert_eq!(has("lies"), has_lies, "{link}: {found}");

        std::fs::write(&file, without_texts(&page)).unwrap();
        browser.client.refresh().await.unwrap();
        assert_eq!(
            browser.evaluate("return app.timeline.events.every(({ text }) => text === 'x')").await,
            true
        );
        assert_eq!(browser.evaluate(FINDINGS).await, found, "{link}");
    }
}
