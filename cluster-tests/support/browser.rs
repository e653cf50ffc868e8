//! A real Chromium, driven by its DevTools protocol over a pipe.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{SOON, poll};

/// It resolves no name outside `.localhost`, so it calls nobody but the test's own servers.
const START: &str = "exec chromium --headless --no-sandbox --disable-gpu --no-proxy-server --disable-background-networking \
    --host-resolver-rules='MAP *.localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.*' --user-data-dir=\"$0\" --remote-debugging-pipe 3<&0 4>&0";

pub(crate) struct Browser {
    process: Child,
    pipe: BufReader<UnixStream>,
    session: Option<Value>,
    _profile: TempDir,
}

impl Browser {
    /// `shell` is an `sh` on the user's host.
    pub(crate) fn start(mut shell: Command) -> Self {
        let (profile, (ours, theirs)) = (tempfile::tempdir().unwrap(), UnixStream::pair().unwrap());
        ours.set_read_timeout(Some(SOON)).unwrap();
        shell
            .args(["-c", START])
            .arg(profile.path())
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut browser =
            Self { process: { shell }.spawn().unwrap(), pipe: BufReader::new(ours), session: None, _profile: profile };
        let target = browser.ask("Target.createTarget", json!({"url": "about:blank"}))["targetId"].take();
        browser.session = Some(
            browser.ask("Target.attachToTarget", json!({"targetId": target, "flatten": true}))["sessionId"].take(),
        );
        browser.ask("Emulation.setFocusEmulationEnabled", json!({"enabled": true}));
        browser
    }

    pub(crate) fn ask(&mut self, method: &str, params: Value) -> Value {
        let mut question = json!({"id": 1, "method": method, "params": params});
        if let Some(session) = &self.session {
            question["sessionId"] = session.clone();
        }
        write!(self.pipe.get_mut(), "{question}\0").unwrap();
        let mut messages =
            (&mut self.pipe).split(0).map(|message| serde_json::from_slice::<Value>(&message.unwrap()).unwrap());
        messages.find(|message| message["id"] == 1).expect("Chromium runs")["result"].take()
    }

    pub(crate) fn open(&mut self, url: &str) {
        self.ask("Page.navigate", json!({"url": url}));
    }

    pub(crate) fn eval(&mut self, script: &str) -> Value {
        self.ask("Runtime.evaluate", json!({"expression": script, "returnByValue": true, "awaitPromise": true}))["result"]["value"].take()
    }

    pub(crate) fn text(&mut self) -> String {
        self.eval("document.body.innerText").as_str().unwrap_or_default().to_owned()
    }

    #[track_caller]
    pub(crate) fn until(&mut self, script: &str) {
        assert!(poll(SOON, || (self.eval(script) == true).then_some(())).is_some(), "never {script}:\n{}", self.text());
    }

    #[track_caller]
    pub(crate) fn sees(&mut self, text: &str) {
        self.until(&format!("document.body.innerText.includes({text:?})"));
    }

    /// Focuses the first such element whose text ends so.
    #[track_caller]
    pub(crate) fn focus(&mut self, selector: &str, text: &str) {
        let find = format!("[...document.querySelectorAll({selector:?})].find(e => e.textContent.endsWith({text:?}))");
        self.until(&format!("(e => (e?.focus(), e?.select?.(), e === document.activeElement))({find})"));
    }

    /// Follows a link or presses a button, by keyboard.
    #[track_caller]
    pub(crate) fn press(&mut self, selector: &str, text: &str) {
        self.focus(selector, text);
        self.ask(
            "Input.dispatchKeyEvent",
            json!({"type": "keyDown", "key": "Enter", "windowsVirtualKeyCode": 13, "text": "\r"}),
        );
    }

    #[track_caller]
    pub(crate) fn fill(&mut self, selector: &str, text: &str) {
        self.focus(selector, "");
        self.ask("Input.insertText", json!({"text": text}));
    }
}

impl Drop for Browser {
    /// Chromium ends with its pipe.
    fn drop(&mut self) {
        self.pipe.get_ref().shutdown(std::net::Shutdown::Both).ok();
        if poll(SOON, || self.process.try_wait().ok()?).is_none() {
            self.process.kill().ok();
        }
    }
}
