//! A node's HTTP API, over plain blocking sockets: one connection a call.

use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

/// The longest that any call of a test may take: an activation waits for at most 60 s in its queue.
const PATIENCE: Duration = Duration::from_secs(75);
/// After a restart of its node, an activation's wait time omits up to this much.
const LONGEST_AWAY_MS: u64 = 10_000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Api(pub(crate) SocketAddr);

/// What a node answered.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: Vec<u8>,
}

/// The result of a blocking invocation.
#[derive(Debug, Clone)]
pub(crate) struct Ran {
    pub(crate) status: u16,
    pub(crate) activation_id: String,
    pub(crate) record: Value,
    pub(crate) result: Value,
}

impl Api {
    pub(crate) fn get(&self, path: &str) -> Answer {
        self.call("GET", path, b"")
    }

    pub(crate) fn delete(&self, path: &str) -> Answer {
        self.call("DELETE", path, b"")
    }

    pub(crate) fn post(&self, path: &str, body: &Value) -> Answer {
        self.call("POST", path, body.to_string().as_bytes())
    }

    pub(crate) fn put(&self, path: &str, body: &Value) -> Answer {
        self.call("PUT", path, body.to_string().as_bytes())
    }

    #[track_caller]
    pub(crate) fn call(&self, method: &str, path: &str, body: &[u8]) -> Answer {
        match self.try_call(method, path, body) {
            Ok(answer) => answer,
            Err(error) => panic!("{method} {path} at {} got no answer: {error}", self.0),
        }
    }

    pub(crate) fn try_call(&self, method: &str, path: &str, body: &[u8]) -> io::Result<Answer> {
        self.try_call_within(PATIENCE, method, path, body)
    }

    /// Like `try_call`, with a timeout for a node that may hang.
    pub(crate) fn try_call_within(
        &self,
        patience: Duration,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> io::Result<Answer> {
        let mut stream = self.send_within(patience, method, path, body)?;
        let mut all = Vec::new();
        stream.read_to_end(&mut all)?;
        let cut = || io::Error::new(io::ErrorKind::UnexpectedEof, String::from_utf8_lossy(&all).into_owned());
        let end = all.windows(4).position(|window| window == b"\r\n\r\n").ok_or_else(cut)?;
        let head = String::from_utf8_lossy(&all[..end]).to_lowercase();
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or_else(cut)?;
        let body = all[end + 4..].to_vec();
        let answer = Answer { status, head, body };
        let complete = answer.header("content-length").is_none_or(|bytes| bytes == answer.body.len().to_string());
        if complete { Ok(answer) } else { Err(cut()) }
    }

    /// Sends a request without reading the response. Dropping the stream hangs up.
    pub(crate) fn send(&self, method: &str, path: &str, body: &[u8]) -> io::Result<TcpStream> {
        self.send_within(PATIENCE, method, path, body)
    }

    /// Neither the connection nor any read from it takes longer than `patience`.
    pub(crate) fn send_within(
        &self,
        patience: Duration,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> io::Result<TcpStream> {
        let connected = TcpStream::connect_timeout(&self.0, patience);
        let mut stream = connected.map_err(|error| io::Error::new(io::ErrorKind::NotConnected, error))?;
        if stream.local_addr()? == self.0 {
            // The socket connected to itself: nothing listens yet, and the kernel chose the same port.
            return Err(io::ErrorKind::NotConnected.into());
        }
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(patience))?;
        stream.set_write_timeout(Some(patience))?;
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            self.0,
            body.len()
        );
        stream.write_all(&[head.as_bytes(), body].concat())?;
        Ok(stream)
    }

    /// Runs an action and waits for its end.
    #[track_caller]
    pub(crate) fn invoke(&self, action: &str, params: &Value) -> Ran {
        self.post(&blocking(action), params).into_ran()
    }

    /// Like `invoke`, but expects a success.
    #[track_caller]
    pub(crate) fn run(&self, action: &str, params: &Value) -> Ran {
        let mut ran = self.invoke(action, params);
        for _ in 0..3 {
            if !lacked_docker(&ran.record) {
                break;
            }
            thread::sleep(Duration::from_secs(1));
            ran = self.invoke(action, params);
        }
        assert_eq!(ran.status, 200, "{action} at {}: {}", self.0, ran.record);
        ran
    }

    /// Creates a built-in action with 128 MB of memory.
    #[track_caller]
    pub(crate) fn create_builtin(&self, name: &str, main: &str, concurrency: u32) {
        self.create(
            name,
            &json!({"exec": {"kind": "builtin:1", "main": main}, "limits": {"memory": 128, "concurrency": concurrency}}),
        );
    }

    #[track_caller]
    pub(crate) fn create(&self, name: &str, action: &Value) {
        self.put(&action_path(name), action).expect(200);
    }

    pub(crate) fn status(&self) -> Value {
        self.get("/mesh/v1/status").expect(200)
    }

    /// The node's own containers.
    pub(crate) fn containers(&self) -> Vec<Value> {
        list(&self.get("/mesh/v1/containers").expect(200), "containers")
    }

    pub(crate) fn held_leases(&self) -> Vec<Value> {
        list(&self.get("/mesh/v1/leases").expect(200), "held")
    }

    pub(crate) fn granted_leases(&self) -> Vec<Value> {
        list(&self.get("/mesh/v1/leases").expect(200), "granted")
    }

    /// Each known node's id and state.
    pub(crate) fn members(&self) -> Vec<(String, String)> {
        members_in(&self.get("/mesh/v1/members"))
    }

    /// Like `members`, but empty if the node does not answer in time.
    pub(crate) fn members_within(&self, patience: Duration) -> Vec<(String, String)> {
        let answer = self.try_call_within(patience, "GET", "/mesh/v1/members", b"");
        answer.map_or_else(|_| Vec::new(), |answer| members_in(&answer))
    }

    pub(crate) fn member_state(&self, node: &str) -> Option<String> {
        self.members().into_iter().find(|(id, _)| id == node).map(|(_, state)| state)
    }

    /// Waits for an activation's record.
    #[track_caller]
    pub(crate) fn record(&self, activation_id: &str) -> Value {
        let path = format!("/api/v1/namespaces/_/activations/{activation_id}");
        super::soon("the activation's record is there", || {
            let answer = self.get(&path);
            (answer.status == 200).then(|| answer.json())
        })
    }

    /// Events from now on, as they come.
    pub(crate) fn events(&self) -> impl Iterator<Item = Value> + use<> {
        let mut lines = BufReader::new(self.send("GET", "/mesh/v1/events", b"").unwrap()).lines();
        // The status line arrives once the subscription is active.
        assert!(lines.next().unwrap().unwrap().contains("200"));
        lines.map_while(Result::ok).filter_map(|line| serde_json::from_str(line.strip_prefix("data:")?).ok())
    }
}

impl Answer {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let prefix = format!("{name}: ");
        self.head.lines().find_map(|line| line.strip_prefix(&prefix))
    }

    /// The body as JSON, or `Null` if it is not JSON.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or(Value::Null)
    }

    /// The body's `error` field, or an empty string.
    pub(crate) fn error(&self) -> String {
        self.json()["error"].as_str().unwrap_or_default().to_owned()
    }

    /// Asserts the status and returns the body as JSON.
    #[track_caller]
    pub(crate) fn expect(&self, status: u16) -> Value {
        assert_eq!(self.status, status, "{self}");
        self.json()
    }

    /// Asserts the status and the shape of an error response. Returns the message.
    #[track_caller]
    pub(crate) fn refusal(&self, status: u16) -> String {
        assert_eq!(self.status, status, "{self}");
        assert!(self.json()["code"].is_string() && !self.error().is_empty(), "{self}");
        self.error()
    }

    pub(crate) fn into_ran(self) -> Ran {
        let record = self.json();
        let activation_id = self.header("x-openwhisk-activation-id").unwrap_or_default().to_owned();
        Ran { status: self.status, activation_id, result: record["response"]["result"].clone(), record }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = String::from_utf8_lossy(&self.body);
        write!(f, "{} {}", self.status, body.chars().take(2000).collect::<String>())
    }
}

impl Ran {
    /// The container that the action reports.
    #[track_caller]
    pub(crate) fn container(&self) -> &str {
        self.text("container")
    }

    /// The node that the action reports.
    #[track_caller]
    pub(crate) fn node(&self) -> &str {
        self.text("node")
    }

    #[track_caller]
    pub(crate) fn number(&self, field: &str) -> u64 {
        self.result[field].as_u64().unwrap_or_else(|| panic!("no number `{field}` in {}", self.record))
    }

    #[track_caller]
    pub(crate) fn text(&self, field: &str) -> &str {
        self.result[field].as_str().unwrap_or_else(|| panic!("no text `{field}` in {}", self.record))
    }

    /// The error of a failed activation.
    #[track_caller]
    pub(crate) fn error(&self) -> &str {
        self.text("error")
    }

    pub(crate) fn annotation(&self, key: &str) -> Value {
        annotation(&self.record, key)
    }
}

pub(crate) fn annotation(record: &Value, key: &str) -> Value {
    let all = record["annotations"].as_array().cloned().unwrap_or_default();
    all.into_iter().find(|annotation| annotation["key"] == key).map_or(Value::Null, |found| found["value"].clone())
}

/// Whether the activation did not run because Docker was unresponsive. The record must say so, and this process must
/// have observed the outage too.
pub(crate) fn lacked_docker(record: &Value) -> bool {
    let response = &record["response"];
    let said = response["result"]["error"].as_str().unwrap_or_default();
    let told = response["status"] == "whisk internal error"
        && annotation(record, "indeterminate").is_null()
        && said.contains("the Docker engine at")
        && said.contains("did not answer within");
    let from_ms = record["start"].as_u64().unwrap_or_default();
    let waited_ms = annotation(record, "waitTime").as_u64().unwrap_or_default();
    let excused = told && super::silence::between(from_ms, from_ms + waited_ms + LONGEST_AWAY_MS);
    if excused {
        writeln!(io::stderr(), "EXCUSED {}: {said}", record["activationId"]).ok();
    }
    excused
}

pub(crate) fn action_path(name: &str) -> String {
    format!("/api/v1/namespaces/_/actions/{name}")
}

/// The path of a container operation: `pause` or `remove`.
pub(crate) fn container_path(container: &str, what: &str) -> String {
    format!("/mesh/v1/containers/{container}/{what}")
}

/// The revision counter of an entry in a node's container list.
pub(crate) fn revision_counter(container: &Value) -> u64 {
    let (counter, _node) = container["revision"].as_str().unwrap().split_once('@').unwrap();
    u64::from_str_radix(counter, 36).unwrap()
}

pub(crate) fn blocking(action: &str) -> String {
    format!("{}?blocking=true", action_path(action))
}

fn members_in(answer: &Answer) -> Vec<(String, String)> {
    assert_eq!(answer.status, 200, "{answer}");
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let members = list(&answer.json(), "members");
    members.iter().map(|member| (text(&member["node_id"]), text(&member["state"]))).collect()
}

pub(crate) fn text(value: &Value, field: &str) -> String {
    value[field].as_str().unwrap_or_else(|| panic!("no text `{field}` in {value}")).to_owned()
}

fn list(value: &Value, field: &str) -> Vec<Value> {
    value[field].as_array().cloned().unwrap_or_else(|| panic!("no list `{field}` in {value}"))
}

/// An action with code of its own.
pub(crate) fn tells_its_node(number: usize) -> Value {
    let script = "#!/bin/sh\nwhile read -r line; do echo \"{\\\"node\\\":\\\"$__EMBERMESH_NODE\\\"}\" >&3; done\n";
    json!({"exec": {"kind": "actionloop:1", "code": format!("{script}# {number}\n"), "binary": false}})
}

/// Makes a call without waiting for it, and returns its activation id.
#[track_caller]
pub(crate) fn accept(agent: &Api, action: &str, params: &Value) -> String {
    text(&agent.post(&action_path(action), params).expect(202), "activationId")
}
