//! [`Browser`]: headless Chromium with a screen of 1440 × 900.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use consensusctl_cluster::{FreePorts, free_ports};
use fantoccini::actions::{InputSource, MouseActions, PointerAction};
use fantoccini::elements::Element;
use fantoccini::{Client, ClientBuilder, Locator};
use hyper_util::client::legacy::connect::HttpConnector;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};

use crate::clients::installed;
use crate::support::{Running, TIMEOUT};

/// A script that stops the next click, unless it is on the given element. The driver clicks where an element was a
/// moment ago.
const AIM: &str = "
    const target = arguments[0].closest('select') ?? arguments[0];
    const aim = window.aim = { hasMissed: false, end: new AbortController() };
    addEventListener('click', (event) => {
        aim.hasMissed = !event.composedPath().includes(target);
        if (!aim.hasMissed) return;
        event.preventDefault();
        event.stopImmediatePropagation();
    }, { capture: true, once: true, signal: aim.end.signal });";

/// A script that undoes [`AIM`], and returns whether it has stopped a click. A click may have opened another page.
const END_AIM: &str = "window.aim?.end.abort(); return window.aim?.hasMissed";

/// A browser that shows a page.
pub(crate) struct Browser {
    pub(crate) client: Client,
    driver: Running,
    _port: FreePorts,
    _profile: tempfile::TempDir,
}

impl Drop for Browser {
    /// Ends the browser, which after a failed test would outlive its driver.
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.driver.0.id() as i32), Signal::SIGKILL);
    }
}

impl Browser {
    pub(crate) async fn open(page: &str) -> Self {
        let port = free_ports(1).unwrap();
        let profile = tempfile::tempdir().unwrap();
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
            "--window-size=1600,1100".to_owned(),
            format!("--user-data-dir={}", profile.path().display()),
        ];
        if geteuid().is_root() {
            // Otherwise, Chromium does not start as root.
            args.push("--no-sandbox".to_owned());
        }
        let screen = serde_json::json!({"deviceMetrics": {"width": 1440, "height": 900, "mobile": false, "touch": false}});
        let capabilities =
            serde_json::json!({"goog:chromeOptions": {"args": args, "mobileEmulation": screen}});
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

    pub(crate) async fn text(&self, element: &str) -> String {
        match self.client.find(Locator::Css(element)).await {
            Ok(element) => element.text().await.unwrap_or_default(),
            Err(_) => String::new(),
        }
    }

    /// Waits until an element's text fulfils a condition, and returns the text.
    pub(crate) async fn until(&self, element: &str, what: &str, condition: impl Fn(&str) -> bool) -> String {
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

    /// Presses the first button with this text or title below an element.
    pub(crate) async fn press(&self, below: &str, text: &str) {
        self.click_on(Locator::XPath(&format!(
            "//*[@id='{below}']//button[normalize-space()='{text}' or b='{text}']"
        )))
        .await;
    }

    pub(crate) async fn click(&self, element: &str) {
        self.click_on(Locator::Css(element)).await;
    }

    async fn click_on(&self, locator: Locator<'_>) {
        let waiting = async {
            loop {
                // The page may replace or move the element at any time.
                if let Ok(element) = self.client.find(locator).await
                    && self.hit(&element).await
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

    /// Clicks once, and returns whether the click reached the element. A click that lands elsewhere has no effect.
    async fn hit(&self, element: &Element) -> bool {
        if self.client.execute(AIM, vec![serde_json::json!(element)]).await.is_err() {
            return false;
        }
        let is_clicked = element.click().await.is_ok();
        let has_missed = self.evaluate(END_AIM).await == true;
        is_clicked && !has_missed
    }

    /// Clicks twice with the mouse.
    pub(crate) async fn double_click(&self, element: &str) {
        let element = self.client.find(Locator::Css(element)).await.unwrap();
        let button = fantoccini::actions::MOUSE_BUTTON_LEFT;
        let actions = MouseActions::new("mouse".to_owned())
            .then(PointerAction::MoveToElement { element, duration: None, x: 0.0, y: 0.0 })
            .then(PointerAction::Down { button })
            .then(PointerAction::Up { button })
            .then(PointerAction::Down { button })
            .then(PointerAction::Up { button });
        self.client.perform_actions(actions).await.unwrap();
    }

    pub(crate) async fn type_into(&self, element: &str, keys: &str) {
        self.client.find(Locator::Css(element)).await.unwrap().send_keys(keys).await.unwrap();
    }

    /// Chooses an option of a `select`, as soon as it is offered.
    pub(crate) async fn choose(&self, select: &str, value: &str) {
        self.click(&format!("{select} option[value='{value}']")).await;
    }

    pub(crate) async fn count(&self, elements: &str) -> usize {
        self.client.find_all(Locator::Css(elements)).await.unwrap().len()
    }

    /// Waits until an element's text contains these words.
    pub(crate) async fn sees(&self, element: &str, words: &str) -> String {
        self.until(element, &format!("{words:?}"), |text| text.contains(words)).await
    }

    pub(crate) async fn tab(&self, name: &str) {
        self.click(&format!("[aria-controls={name}]")).await;
    }

    pub(crate) async fn evaluate(&self, script: &str) -> serde_json::Value {
        self.client.execute(script, Vec::new()).await.unwrap()
    }

    /// Checks that all fits on the screen, and that axe-core finds nothing serious, in light and in dark.
    pub(crate) async fn is_accessible(&self) {
        let size = "const page = document.documentElement; return [page.scrollWidth, page.scrollHeight]";
        assert_eq!(self.evaluate(size).await, serde_json::json!([1440, 900]));
        let Some(axe) = installed("node_modules/axe-core/axe.min.js") else { return };
        self.evaluate(&std::fs::read_to_string(axe).unwrap()).await;
        for theme in ["light", "dark"] {
            let check = format!(
                "document.documentElement.dataset.theme = '{theme}';
                 const settled = Promise.allSettled(document.getAnimations().map((change) => change.finished));
                 return settled.then(() => axe.run()).then(({{ violations }}) => violations
                     .filter(({{ impact }}) => impact === 'serious' || impact === 'critical')
                     .map(({{ id, nodes }}) => `${{id}}: ${{nodes[0].html}} ${{nodes[0].failureSummary}}`));"
            );
            assert_eq!(self.evaluate(&check).await, serde_json::json!([]), "{theme}");
        }
    }

    /// Closes the browser, and checks that the page had no errors.
    pub(crate) async fn close(self) {
        let problems = self.client.execute("return window.problems", Vec::new()).await.unwrap();
        self.client.clone().close().await.unwrap();
        assert_eq!(problems, serde_json::json!([]));
    }

    /// Drags the mouse across the web UI's ring of nodes. `from` and `to` are pixel offsets from the ring's centre.
    pub(crate) async fn draw(&self, from: (f64, f64), to: (f64, f64)) {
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
