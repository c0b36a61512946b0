//! A real browser, controlled through the WebDriver protocol (<https://www.w3.org/TR/webdriver2/>).
//!
//! The client is written here because all tests share one build with the demo: fantoccini 0.22
//! would add 20 crates to it, and thirtyfour 0.38 would add 8 and enable serde_json's
//! `preserve_order`, which changes the product's JSON output. Every failure panics, because only
//! tests use this crate.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "a test that panics fails"
)]

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base64::{Engine, engine::general_purpose::STANDARD};
use kv_process::child::{Program, Running};
use quorate_needs::Need;
use serde_json::{Value, json};
use tempfile::TempDir;

/// Timeout for any event on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The JSON key under which WebDriver returns an element's ID. The specification fixes its value.
const ELEMENT_KEY: &str = "element-6066-11e4-a52e-4f735466cecf";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The key Enter, as the protocol writes it.
pub const ENTER: &str = "\u{e007}";
/// The key Tab.
pub const TAB: &str = "\u{e004}";
/// How often `tab_to` presses the Tab key before it gives up. No page has this many elements.
const TABS_MAX: usize = 200;
/// The height of a new window, in pixels.
const INITIAL_HEIGHT: u32 = 900;
/// Timeout for the browser to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A browser with one window. It ends with the test.
pub struct Browser {
    session_url: String,
    http: reqwest::Client,
    _driver: Running,
    _dir: TempDir,
}

/// The driver in `PATH`, or else where Debian has it.
fn find_driver() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(["/usr/bin".into()]);
    dirs.map(|dir| dir.join("chromedriver"))
        .find(|file| file.is_file())
}

/// Compiles `no_netlink.c` in `dir`, and returns the variables that load it into the browser. It
/// hides changes of this machine's addresses, because Chromium aborts pending requests after such
/// a change.
fn build_netlink_shim(dir: &Path) -> Vec<(String, String)> {
    if !cfg!(target_os = "linux") {
        return Vec::new();
    }

    let library = dir.join("no_netlink.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/src/no_netlink.c");
    let mut compiler = std::process::Command::new("cc");
    compiler.args(["-Wall", "-Werror", "-shared", "-fPIC", source, "-o"]);
    assert!(compiler.arg(&library).status().unwrap().success());
    vec![("LD_PRELOAD".to_owned(), library.display().to_string())]
}

/// Whether there is a browser. If not, the test counts as skipped, and should return.
#[must_use]
pub fn is_installed() -> bool {
    let need = Need {
        what: "Chromium and its driver",
        how_to_get: "install the Debian packages chromium and chromium-driver",
    };
    need.is_met(find_driver().is_some())
}

impl Browser {
    /// Starts a browser with a window of this width.
    pub async fn open(width: u32, is_javascript_enabled: bool) -> Browser {
        let dir = tempfile::tempdir().unwrap();
        let port = kv_process::ports::reserve(1).unwrap();
        let driver = Program {
            binary: find_driver().expect("chromedriver is installed"),
            arguments: vec![format!("--port={port}")],
            environment: build_netlink_shim(dir.path()),
            ..Program::default()
        };
        let driver = driver
            .start(File::create(dir.path().join("driver.log")).unwrap())
            .unwrap();

        let http = reqwest::Client::builder()
            .no_proxy()
            .timeout(TIMEOUT)
            .build()
            .unwrap();
        let server = format!("http://127.0.0.1:{port}");

        let profile = format!("--user-data-dir={}", dir.path().display());
        // Test machines run as root, where the sandbox of the browser does not work, and have
        // little shared memory.
        let arguments = [
            "--headless=new",
            "--no-sandbox",
            "--disable-dev-shm-usage",
            "--disable-gpu",
            &profile,
        ];
        // In Chromium's content settings, 1 allows and 2 blocks.
        let javascript_setting = if is_javascript_enabled { 1 } else { 2 };
        let options = json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": {
            "args": arguments,
            "prefs": {"profile.managed_default_content_settings.javascript": javascript_setting, "download.default_directory": dir.path()},
        }}}});

        let started = Instant::now();
        let session = loop {
            match http
                .post(format!("{server}/session"))
                .json(&options)
                .send()
                .await
            {
                Ok(response) => break response.json::<Value>().await.unwrap(),
                Err(error) => assert!(
                    started.elapsed() < TIMEOUT,
                    "the driver does not start: {error}"
                ),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };

        let id = session["value"]["sessionId"]
            .as_str()
            .unwrap_or_else(|| panic!("no browser: {session}"));
        let browser = Browser {
            session_url: format!("{server}/session/{id}"),
            http,
            _driver: driver,
            _dir: dir,
        };
        browser.resize(width, INITIAL_HEIGHT).await;
        browser
    }

    /// Changes the size of the page. Windows cannot be as narrow as a phone, but pages can.
    pub async fn resize(&self, width: u32, height: u32) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.send_devtools_command("Emulation.setDeviceMetricsOverride", size)
            .await;
    }

    /// Uses the dark or the light colours of the page.
    pub async fn set_dark_mode(&self, is_dark: bool) {
        let scheme = if is_dark { "dark" } else { "light" };
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.send_devtools_command("Emulation.setEmulatedMedia", media)
            .await;
    }

    /// Saves what the window shows as a PNG file.
    pub async fn save_screenshot(&self, file: &Path) {
        let response = self
            .http
            .get(format!("{}/screenshot", self.session_url))
            .send()
            .await
            .unwrap();
        let picture = response.json::<Value>().await.unwrap();
        let picture = STANDARD.decode(picture["value"].as_str().unwrap()).unwrap();
        std::fs::write(file, picture).unwrap();
    }

    /// Runs a script in every page that is opened from now on, before the page's own scripts.
    pub async fn add_init_script(&self, script: &str) {
        self.send_devtools_command(
            "Page.addScriptToEvaluateOnNewDocument",
            json!({ "source": script }),
        )
        .await;
    }

    /// Processor time of the page's scripts so far, in milliseconds. The browser counts timers and
    /// event handlers, but neither [`Browser::run`] nor what continues after an `await`.
    pub async fn script_cpu_time_ms(&self) -> f64 {
        // Otherwise, it would also count the time in which other programs used the processor.
        self.send_devtools_command("Performance.enable", json!({"timeDomain": "threadTicks"}))
            .await;

        let response = self
            .send_devtools_command("Performance.getMetrics", json!({}))
            .await;
        let metrics = response["metrics"].as_array().unwrap();
        let script = metrics
            .iter()
            .find(|metric| metric["name"] == "ScriptDuration")
            .unwrap();
        script["value"].as_f64().unwrap() * 1000.0
    }

    /// Runs a command of the DevTools protocol.
    async fn send_devtools_command(&self, command: &str, parameters: Value) -> Value {
        let body = json!({"cmd": command, "params": parameters});
        self.send_command("goog/cdp/execute", body).await.unwrap()
    }

    async fn send_command(&self, path: &str, body: Value) -> Result<Value, Value> {
        let response = self
            .http
            .post(format!("{}/{path}", self.session_url))
            .json(&body)
            .send()
            .await
            .unwrap();
        let is_success = response.status().is_success();
        let value = response.json::<Value>().await.unwrap()["value"].take();
        if is_success { Ok(value) } else { Err(value) }
    }

    /// Opens an empty tab, which hides the current one, and returns its handle.
    pub async fn open_tab(&self) -> String {
        let tab = self
            .send_command("window/new", json!({"type": "tab"}))
            .await;
        let handle = tab.unwrap()["handle"].as_str().unwrap().to_owned();
        self.switch_to_tab(&handle).await;
        handle
    }

    /// Shows the tab with this handle, and directs further commands to it.
    pub async fn switch_to_tab(&self, handle: &str) {
        let body = json!({"handle": handle});
        self.send_command("window", body).await.unwrap();
    }

    /// Goes to an address.
    pub async fn go(&self, url: &str) {
        self.send_command("url", json!({ "url": url }))
            .await
            .unwrap();
    }

    /// Waits for an element by XPath, and does something with it: `click`, `clear`, or `value` to
    /// type a text.
    pub async fn act(&self, path: &str, action: &str, body: Value) {
        let started = Instant::now();
        loop {
            let attempt = async {
                let found = self
                    .send_command("element", json!({"using": "xpath", "value": path}))
                    .await?;
                let id = found[ELEMENT_KEY].as_str().unwrap_or_default();
                // The browser only scrolls to elements outside the window, and not to those below a
                // fixed header.
                let scroll_into_view = "arguments[0].scrollIntoView({block: 'center'})";
                self.send_command(
                    "execute/sync",
                    json!({"script": scroll_into_view, "args": [found]}),
                )
                .await?;
                self.send_command(&format!("element/{id}/{action}"), body.clone())
                    .await
            };

            // An element may be replaced while it is looked for.
            match attempt.await {
                Ok(_) => return,
                Err(error) => assert!(started.elapsed() < TIMEOUT, "{action} {path}: {error}"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Presses a button or follows a link with this text or label.
    pub async fn press(&self, text: &str) {
        let path = format!(
            "//*[self::a or self::button][normalize-space()='{text}' or @aria-label='{text}']"
        );
        self.act(&path, "click", json!({})).await;
    }

    /// Types into fields of the form with this heading, by their names, and sends it.
    pub async fn fill(&self, heading: &str, fields: &[(&str, &str)]) {
        for (name, text) in fields {
            let path = format!("//form[.//*[normalize-space()='{heading}']]//*[@name='{name}']");
            self.act(&path, "value", json!({ "text": text })).await;
        }
        let button = format!("//form[.//*[normalize-space()='{heading}']]//button");
        self.act(&button, "click", json!({})).await;
    }

    /// Types on the keyboard, wherever the focus is.
    pub async fn type_keys(&self, text: &str) {
        let strokes = text.chars().flat_map(|key| {
            let stroke = |kind| json!({"type": kind, "value": key});
            [stroke("keyDown"), stroke("keyUp")]
        });
        let keyboard =
            json!({"type": "key", "id": "keyboard", "actions": strokes.collect::<Vec<_>>()});
        self.send_command("actions", json!({"actions": [keyboard]}))
            .await
            .unwrap();
    }

    /// Presses the Tab key until the focus is on the element with this text or label.
    pub async fn tab_to(&self, text: &str) {
        let focused_text_script = "const it = document.activeElement; \
                       const text = it.ariaLabel ?? it.labels?.[0]?.textContent ?? it.textContent; \
                       return text.replace(/\\s+/g, ' ').trim()";
        for _ in 0..TABS_MAX {
            self.type_keys(TAB).await;
            if self.run(focused_text_script).await == text {
                return;
            }
        }
        panic!("the Tab key does not lead to {text:?}");
    }

    /// Waits until the page contains a text.
    pub async fn wait_for_text(&self, text: &str) {
        self.wait_for_element(&format!("//body[contains(., '{text}')]"))
            .await;
    }

    /// Waits until the page contains an element by XPath.
    pub async fn wait_for_element(&self, path: &str) {
        let started = Instant::now();
        while self
            .send_command("element", json!({"using": "xpath", "value": path}))
            .await
            .is_err()
        {
            assert!(
                started.elapsed() < TIMEOUT,
                "the page never contains {path}. It shows: {}. The browser's log: {:?}",
                self.run("return document.body.innerText").await,
                self.send_command("se/log", json!({"type": "browser"}))
                    .await
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs a script in the page.
    pub async fn run(&self, script: &str) -> Value {
        self.send_command("execute/sync", json!({"script": script, "args": []}))
            .await
            .unwrap()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The browser is a child of the driver, which ends it when the session ends.
        // If that fails, the browser stays until the machine stops; the test has its result.
        let _ = delete_session(&self.session_url);
    }
}

/// Ends a WebDriver session with blocking I/O, because `drop` cannot await.
fn delete_session(url: &str) -> Option<()> {
    let address = url.split('/').nth(2)?;
    let (_, path) = url.split_once(address)?;
    let mut stream = std::net::TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(EXIT_TIMEOUT)).ok()?;

    let request = format!("DELETE {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    std::io::Write::write_all(&mut stream, request.as_bytes()).ok()?;
    std::io::Read::read_to_end(&mut stream, &mut Vec::new()).ok()?;
    Some(())
}
