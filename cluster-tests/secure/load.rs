//! Calls of a node's API from its own host, alike in open and secured meshes.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::{Host, until};
use crate::support::api::blocking;
use crate::support::{SOON, clients};

pub(crate) const ACTION: &str = "confidential-action";
pub(crate) const PAYLOAD: &str = "confidential-payload";
pub(crate) const CREATE: [&str; 6] = ["action", "create", ACTION, "builtin:echo", "--concurrency", "32"];

/// One kept-alive connection.
pub(crate) struct Caller {
    stream: BufReader<TcpStream>,
    headers: String,
}

impl Caller {
    pub(crate) fn on(host: &Host) -> Self {
        let stream = host.inside(|| TcpStream::connect(host.api_addr())).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let key = fs::read_to_string(host.data_dir().join("trust/host.key")).unwrap_or_default();
        let headers =
            format!("Host: {}\r\nAuthorization: Basic {}", host.api_addr(), BASE64_STANDARD.encode(key.trim()));
        Self { stream: BufReader::new(stream), headers }
    }

    pub(crate) fn invoke(&mut self) {
        assert!(self.call("POST", &blocking(ACTION), &format!(r#"{{"text":"{PAYLOAD}"}}"#)).contains(PAYLOAD));
    }

    /// Calls until this node holds a lease on the owner's container.
    pub(crate) fn lease_from(&mut self, owner: &Host) {
        Self::on(owner).invoke();
        until("a call runs on a held lease", || {
            self.invoke();
            self.leased() > 0
        });
    }

    pub(crate) fn leased(&mut self) -> usize {
        self.metric(r#"embermesh_activations_total{served="leased"}"#)
    }

    pub(crate) fn refusals(&mut self, reason: &str) -> usize {
        self.metric(&format!(r#"embermesh_peer_refusals_total{{reason="{reason}"}}"#))
    }

    fn metric(&mut self, name: &str) -> usize {
        self.call("GET", "/metrics", "").lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
    }

    /// Expects the status 200.
    fn call(&mut self, method: &str, path: &str, body: &str) -> String {
        let request = format!(
            "{method} {path} HTTP/1.1\r\n{}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.headers,
            body.len()
        );
        self.stream.get_mut().write_all(request.as_bytes()).unwrap();
        let head: Vec<_> = (&mut self.stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        let length =
            head.iter().find_map(|line| line.to_ascii_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut body = String::new();
        (&mut self.stream).take(length.unwrap()).read_to_string(&mut body).unwrap();
        assert!(head[0].contains(" 200"), "{}: {body}", head[0]);
        body
    }
}

/// Calls without a pause on each host, before, during and after the work. No call may fail.
pub(crate) fn under_load<'h>(hosts: impl IntoIterator<Item = &'h Host>, work: impl FnOnce()) {
    let callers = Vec::from_iter(hosts.into_iter().map(|host| Mutex::new(Caller::on(host))));
    let calls = AtomicUsize::new(0);
    let goes_on = || {
        let from = calls.load(Ordering::Relaxed);
        until("calls succeed", || calls.load(Ordering::Relaxed) > from + 50);
    };
    let call = |caller: usize| {
        callers[caller].lock().unwrap().invoke();
        calls.fetch_add(1, Ordering::Relaxed);
    };
    clients::under_load(callers.len(), call, || {
        goes_on();
        work();
        goes_on();
    });
}
