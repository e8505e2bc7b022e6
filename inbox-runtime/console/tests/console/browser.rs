//! A minimal WebDriver client for Chromium.

use std::process::Stdio;

use inbox_guarantees::eventually;
use inbox_guarantees::http::Client;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

pub(crate) struct Browser {
    client: Client,
    session: String,
    /// Chromium is attached to the driver's pipe, and exits with it.
    _driver: Child,
    _profile: tempfile::TempDir,
}

impl Browser {
    pub(crate) async fn start() -> Self {
        let driver = Command::new("chromedriver")
            .arg("--port=0")
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        let mut driver =
            driver.expect("chromedriver was not found: `tests/run --extended` installs it");
        let mut log = BufReader::new(driver.stdout.take().unwrap()).lines();
        let port = loop {
            let line = log.next_line().await.unwrap().expect("chromedriver ended");
            if let Some((_, port)) = line.split_once("successfully on port ") {
                break port.trim_end_matches('.').to_owned();
            }
        };
        let profile = tempfile::tempdir().unwrap();
        let switches = "--headless --hide-scrollbars --disable-gpu --disable-quic --no-first-run --disable-background-networking \
                        --disable-component-update --disable-sync --disable-dev-shm-usage --remote-debugging-pipe";
        let mut args = Vec::from_iter(switches.split(' ').map(str::to_owned));
        args.push(format!("--user-data-dir={}", profile.path().display()));
        // Chromium does not start as root without this flag.
        let is_root = std::os::unix::fs::MetadataExt::uid(&profile.path().metadata().unwrap()) == 0;
        args.extend(is_root.then(|| "--no-sandbox".to_owned()));
        let mut browser = Self {
            client: Client::default(),
            session: format!("http://127.0.0.1:{port}/session"),
            _driver: driver,
            _profile: profile,
        };
        // If a message manages to open an alert, the next command must fail.
        let wanted = json!({ "goog:chromeOptions": { "args": args }, "unhandledPromptBehavior": "dismiss and notify" });
        let session = browser
            .must("", json!({ "capabilities": { "alwaysMatch": wanted } }))
            .await;
        browser.session += &format!("/{}", session["sessionId"].as_str().unwrap());
        browser
    }

    pub(crate) async fn go(&self, url: &str) {
        self.must("/url", json!({ "url": url })).await;
    }

    /// Clicks the first link or button that contains `text`, in a table row that contains `row_text`.
    pub(crate) async fn click(&self, text: &str, row_text: &str) {
        let row = if row_text.is_empty() {
            String::new()
        } else {
            format!("//tr[contains(., '{row_text}')]")
        };
        let path = format!("{row}//*[self::a or self::button][contains(., '{text}')]");
        self.on(&path, "click", json!({})).await;
    }

    /// Toggles the checkbox of the first table row that contains `row_text`.
    pub(crate) async fn select(&self, row_text: &str) {
        let path = format!("//tr[contains(., '{row_text}')]//input[@type='checkbox']");
        self.on(&path, "click", json!({})).await;
    }

    /// Types into the last field with this name, and presses Enter.
    pub(crate) async fn enter(&self, field: &str, text: &str) {
        self.on(
            &format!("(//input[@name='{field}'])[last()]"),
            "value",
            json!({ "text": format!("{text}\u{e007}") }),
        )
        .await;
    }

    /// Waits until the page contains `text`.
    pub(crate) async fn sees(&self, text: &str) {
        eventually(&format!("the page contains {text:?}"), || async {
            let read = self
                .ask(
                    "/execute/sync",
                    json!({ "script": "return document.body.innerText", "args": [] }),
                )
                .await;
            read.as_str().is_some_and(|read| read.contains(text))
        })
        .await;
    }

    pub(crate) async fn evaluate(&self, expression: &str) -> Value {
        self.must(
            "/execute/sync",
            json!({ "script": format!("return {expression}"), "args": [] }),
        )
        .await
    }

    /// Sends a Chrome DevTools Protocol command.
    pub(crate) async fn devtools(&self, command: &str, params: Value) -> Value {
        self.must(
            "/goog/cdp/execute",
            json!({ "cmd": command, "params": params }),
        )
        .await
    }

    /// Performs an action on an element, and retries if the page reloads in between.
    async fn on(&self, path: &str, act: &str, body: Value) {
        eventually(&format!("{act} on {path}"), || async {
            let found = self
                .ask("/element", json!({ "using": "xpath", "value": path }))
                .await;
            let Some(element) = found["element-6066-11e4-a52e-4f735466cecf"].as_str() else {
                return false;
            };
            self.ask(&format!("/element/{element}/{act}"), body.clone())
                .await
                .is_null()
        })
        .await;
    }

    async fn must(&self, path: &str, body: Value) -> Value {
        let answer = self.ask(path, body).await;
        assert!(answer.get("error").is_none(), "{path}: {answer}");
        answer
    }

    async fn ask(&self, path: &str, body: Value) -> Value {
        let response = self
            .client
            .post(&format!("{}{path}", self.session), &[], body.to_string())
            .await;
        let answer = serde_json::from_slice::<Value>(&response.body).unwrap()["value"].take();
        assert_ne!(
            answer["error"], "unexpected alert open",
            "a script from a message ran in the browser"
        );
        answer
    }
}
