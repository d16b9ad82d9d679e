//! Drives a headless Chromium like a user: open a page, read, type and click.
//!
//! It uses the DevTools protocol over `--remote-debugging-pipe` (NUL-terminated JSON messages), so
//! it needs no driver program and no port.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::STEP_TIMEOUT;

/// A browser with one page.
pub struct Browser {
    child: Child,
    pipe: BufReader<UnixStream>,
    session: String,
    last_id: u64,
    /// JavaScript exceptions and security policy violations seen so far.
    pub problems: Vec<String>,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Starts the browser and opens `url`.
    pub fn open(url: &str) -> Browser {
        let profile = tempfile::tempdir().expect("create a temporary directory");
        let (ours, theirs) = UnixStream::pair().expect("create a socket pair");
        ours.set_read_timeout(Some(STEP_TIMEOUT)).expect("set the socket timeout");
        // Use the headless shell unless `CHROMIUM` names another binary.
        let program = std::env::var_os("CHROMIUM");
        let program = program.unwrap_or_else(|| "chromium-headless-shell".into());
        let mut command = Command::new(&program);
        command.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run"]);
        command.args(["--disable-background-networking", "--disable-component-update"]);
        command.args(["--disable-sync", "--disable-dev-shm-usage", "--remote-debugging-pipe"]);
        // Block all requests that would leave this machine.
        command.args(["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*"]);
        command.arg(format!("--user-data-dir={}", profile.path().display()));
        // SAFETY: `geteuid` has no preconditions.
        if unsafe { libc::geteuid() } == 0 {
            // Chromium refuses to run as root with its sandbox.
            command.arg("--no-sandbox");
        }
        command.arg("about:blank").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let pipe = theirs.as_raw_fd();
        // SAFETY: these calls are async-signal-safe, and the descriptor is open in the child.
        unsafe {
            command.pre_exec(move || {
                let high = libc::fcntl(pipe, libc::F_DUPFD, 10);
                match libc::dup2(high, 3) == 3 && libc::dup2(high, 4) == 4 {
                    true => Ok(()),
                    false => Err(std::io::Error::last_os_error()),
                }
            })
        };
        let child = command.spawn();
        let child = child.unwrap_or_else(|e| panic!("{program:?}: {e}; run scripts/setup.sh test"));
        let (session, problems) = (String::new(), Vec::new());
        let pipe = BufReader::new(ours);
        let mut browser = Browser { child, pipe, session, last_id: 0, problems, _profile: profile };
        let targets = browser.call("Target.getTargets", json!({}));
        let all = targets["targetInfos"].as_array().expect("targets");
        let page =
            all.iter().find(|target| target["type"] == "page").expect("Chromium has a page target");
        let attach = json!({ "targetId": page["targetId"], "flatten": true });
        let attached = browser.call("Target.attachToTarget", attach);
        browser.session =
            attached["sessionId"].as_str().expect("Chromium returns a session ID").to_owned();
        for domain in ["Page.enable", "Runtime.enable", "Log.enable"] {
            browser.call(domain, json!({}));
        }
        browser.resize(1366, 768);
        browser.navigate(url);
        browser
    }

    /// Sets the size of the viewport in pixels. It starts as that of a small laptop.
    pub fn resize(&mut self, width: u32, height: u32) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    /// Waits until the element's computed background color is `green`, `amber` or `red`.
    pub fn wait_for_color(&mut self, selector: &str, color: &str) {
        let expression = format!(
            "(() => {{ const e = document.querySelector({}); if (!e) return false; \
             const [r, g, b] = getComputedStyle(e).backgroundColor.match(/\\d+/g).map(Number); \
             return {{ green: g > 2 * r && g > 1.5 * b, amber: r > g && g > 0.6 * r && g > 2 * b, \
             red: r > 3 * g && r > 3 * b }}[{}]; }})()",
            json!(selector),
            json!(color)
        );
        self.until(&format!("{selector} is {color}"), STEP_TIMEOUT, &expression);
    }

    /// Checks whether the selector matches, and all its elements are visible without scrolling.
    pub fn is_above_the_fold(&mut self, selector: &str) -> bool {
        let expression = format!(
            "(() => {{ const all = [...document.querySelectorAll({})]; \
             return all.length > 0 && all.map((e) => e.getBoundingClientRect()).every((r) => \
             r.height > 0 && r.bottom + scrollY <= innerHeight && r.right + scrollX <= innerWidth); }})()",
            json!(selector)
        );
        self.value(&expression) == json!(true)
    }

    /// Navigates to `url`.
    pub fn navigate(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url }));
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.last_id += 1;
        let mut message = json!({ "id": self.last_id, "method": method, "params": parameters });
        if !self.session.is_empty() {
            message["sessionId"] = json!(self.session);
        }
        let bytes = [message.to_string().as_bytes(), b"\0"].concat();
        self.pipe.get_mut().write_all(&bytes).expect("send a command to Chromium");
        loop {
            let mut bytes = Vec::new();
            self.pipe.read_until(0, &mut bytes).expect("read Chromium's response");
            bytes.pop();
            let response: Value =
                serde_json::from_slice(&bytes).expect("parse Chromium's response as JSON");
            if response["id"] == self.last_id {
                assert!(response["error"].is_null(), "{method}: {response}");
                return response["result"].clone();
            }
            let is_problem = match response["method"].as_str() {
                Some("Runtime.exceptionThrown") => true,
                // Network errors are expected when a node is down.
                Some("Log.entryAdded") => {
                    let entry = &response["params"]["entry"];
                    entry["level"] == "error" && entry["source"] != "network"
                }
                _ => false,
            };
            if is_problem {
                self.problems.push(response["params"].to_string());
            }
        }
    }

    /// Evaluates a JavaScript expression in the page.
    pub fn value(&mut self, expression: &str) -> Value {
        let parameters =
            json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        self.call("Runtime.evaluate", parameters)["result"]["value"].clone()
    }

    /// Waits until an expression is true.
    pub fn until(&mut self, what: &str, limit: Duration, expression: &str) {
        let started = Instant::now();
        while self.value(expression) != json!(true) {
            if started.elapsed() > limit {
                panic!(
                    "timed out after {limit:?} waiting until {what}\n{}\n{:?}",
                    self.text(),
                    self.problems
                );
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits until the page contains `text`.
    pub fn wait_for_text(&mut self, text: &str) {
        let expression = format!("(document.body?.innerText ?? '').includes({})", json!(text));
        self.until(&format!("the web UI shows {text:?}"), STEP_TIMEOUT, &expression);
    }

    /// Returns the visible text of the page.
    pub fn text(&mut self) -> String {
        self.value("document.body.innerText").as_str().unwrap_or_default().to_owned()
    }

    /// Waits until the element is clickable, then clicks its center.
    pub fn click(&mut self, selector: &str) {
        let find = format!("document.querySelector({})", json!(selector));
        // Check that the element is on top, because a closing dialog or a redraw would swallow the
        // click.
        let center = format!(
            "(() => {{ const e = {find}; if (!e || e.disabled) return null; \
             e.scrollIntoView({{ block: 'center' }}); const r = e.getBoundingClientRect(); \
             const at = [r.x + r.width / 2, r.y + r.height / 2]; \
             const hit = document.elementFromPoint(...at); return hit && e.contains(hit) ? at : null; }})()"
        );
        let able = format!("{center} !== null");
        self.until(&format!("{selector} is clickable"), STEP_TIMEOUT, &able);
        let center = self.value(&center);
        for kind in ["mousePressed", "mouseReleased"] {
            let (x, y) = (&center[0], &center[1]);
            let mouse = json!({ "type": kind, "x": x, "y": y, "button": "left", "clickCount": 1 });
            self.call("Input.dispatchMouseEvent", mouse);
        }
    }

    /// Types into the focused element.
    pub fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", json!({ "text": text }));
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
