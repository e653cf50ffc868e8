//! A client that checks each request and its answer against the document.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::document::{Document, Operation, elements, members};
use crate::support::{Agent, SOON, soon};

const JSON: &str = "application/json";
const CLOSE: &str = "Connection: close";
/// An answer's headers that begin like these need a description.
const OWN_HEADERS: [&str; 3] = ["x-embermesh-", "x-openwhisk-", "retry-after"];

/// Collects all faults, so that one run shows them.
pub(super) struct Tour {
    pub(super) document: Document,
    succeeded: Mutex<BTreeSet<String>>,
    faults: Mutex<BTreeSet<String>>,
}

/// Calls one node. A request is written like `GET /livez`.
pub(super) struct Client<'a> {
    tour: &'a Tour,
    address: SocketAddr,
    authorization: String,
}

struct Reply {
    status: u16,
    headers: BTreeMap<String, String>,
    body: BufReader<TcpStream>,
}

impl Tour {
    pub(super) fn new() -> Self {
        Self { document: Document::read(), succeeded: Mutex::default(), faults: Mutex::default() }
    }

    pub(super) fn at(&self, agent: &Agent) -> Client<'_> {
        Client { tour: self, address: agent.settings.api, authorization: String::new() }
    }

    pub(super) fn expect_complete(&self) {
        let (succeeded, faults) = (self.succeeded.lock().unwrap(), self.faults.lock().unwrap());
        let mut left: Vec<_> = self.document.operations().iter().map(ToString::to_string).collect();
        left.retain(|operation| !succeeded.contains(operation));
        assert!(
            faults.is_empty() && left.is_empty(),
            "differences from crates/node/openapi.json: {faults:#?}\noperations without a successful request: {left:#?}"
        );
    }

    fn note(&self, subject: &str, faults: Vec<String>) {
        self.faults.lock().unwrap().extend(faults.into_iter().map(|fault| format!("{subject}: {fault}")));
    }

    /// The document has to allow a request that the node has accepted.
    fn request_faults(&self, operation: &Operation<'_>, query: &str, body: &[u8]) -> Vec<String> {
        let (document, mut faults) = (&self.document, Vec::new());
        for (name, text) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            let mut parameters = elements(&operation.fields["parameters"]).map(|one| document.resolve(one));
            match parameters.find(|parameter| parameter["name"] == name && parameter["in"] == "query") {
                Some(Value::Object(parameter)) => {
                    let schema = &parameter["schema"];
                    let value = serde_json::from_str(text).ok().filter(|_| schema["type"] != "string");
                    faults.extend(document.faults(schema, &value.unwrap_or_else(|| json!(text)), name));
                }
                _ => faults.push(format!("the parameter `{name}` is not described")),
            }
        }
        let described = document.resolve(&operation.fields["requestBody"]);
        match (body.is_empty(), described["content"][JSON].get("schema")) {
            (true, _) if described["required"] == true => faults.push("the request needs no body".to_owned()),
            (false, _) if described.is_null() => faults.push("the request's body is not described".to_owned()),
            (false, Some(schema)) => {
                faults.extend(document.faults(schema, &serde_json::from_slice(body).unwrap(), "request"));
            }
            _ => {}
        }
        faults
    }

    /// `body` is `None` if the answer has none. Of a stream, it is one event.
    fn answer_faults(&self, operation: &Operation<'_>, reply: &Reply, body: Option<&Value>) -> Vec<String> {
        let (document, responses) = (&self.document, &operation.fields["responses"]);
        let response = document.resolve(responses.get(reply.status.to_string()).unwrap_or(&responses["default"]));
        // The default response does not stand for every status, or none could be wrong.
        let is_excluded = |statuses: &Value| !elements(statuses).any(|status| *status == reply.status);
        if response.is_null() || response.get("x-statuses").is_some_and(is_excluded) {
            return vec!["the status is not described".to_owned()];
        }
        let own = reply.headers.keys().filter(|name| OWN_HEADERS.iter().any(|start| name.starts_with(start)));
        let unknown = own.filter(|name| !members(&response["headers"]).any(|(key, _)| key.eq_ignore_ascii_case(name)));
        let mut faults: Vec<_> = unknown.map(|name| format!("the header `{name}` is not described")).collect();
        let media_type = reply.headers.get("content-type").and_then(|text| text.split(';').next()).unwrap_or_default();
        let content = &response["content"];
        match (body, content.get(media_type).or(content.get("*/*"))) {
            (None, None) if content.is_null() => {}
            (_, None) => faults.push(format!("the type `{media_type}` is not described")),
            (body, Some(media)) => {
                let schema = media.get("x-data").unwrap_or(&media["schema"]);
                faults.extend(document.faults(schema, body.unwrap_or(&Value::Null), "answer"));
            }
        }
        faults
    }
}

impl Client<'_> {
    pub(super) fn with_key(self, key: &str) -> Self {
        Self { authorization: format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(key)), ..self }
    }

    #[track_caller]
    pub(super) fn get(&self, path: &str) -> Value {
        self.call(200, &format!("GET {path}"))
    }

    /// Expects the status, and returns the body.
    #[track_caller]
    pub(super) fn call(&self, status: u16, request: &str) -> Value {
        self.send_bytes(status, request, b"")
    }

    #[track_caller]
    pub(super) fn send(&self, status: u16, request: &str, body: &Value) -> Value {
        self.send_bytes(status, request, body.to_string().as_bytes())
    }

    #[track_caller]
    pub(super) fn send_bytes(&self, status: u16, request: &str, body: &[u8]) -> Value {
        // On a busy machine, a peer may answer too late.
        let (answered, answer) = soon(&format!("{request} gets no 503"), || {
            Some(self.attempt(request, body)).filter(|(answered, _)| *answered != 503 || status == 503)
        });
        assert_eq!(answered, status, "{request}: {answer}");
        answer
    }

    /// Repeats a GET until its answer has something at the JSON pointer, and returns that. The schema of a list's
    /// entries is only checked if the list has one.
    #[track_caller]
    pub(super) fn find(&self, path: &str, pointer: &str) -> Value {
        soon(&format!("{path} has {pointer}"), || {
            self.attempt(&format!("GET {path}"), b"").1.pointer(pointer).filter(|found| !found.is_null()).cloned()
        })
    }

    /// Returns the status, and the body as JSON or as a string.
    pub(super) fn attempt(&self, request: &str, sent: &[u8]) -> (u16, Value) {
        let (mut reply, mut bytes) = (self.open(request, CLOSE, sent), Vec::new());
        reply.body.read_to_end(&mut bytes).unwrap();
        let body = (!bytes.is_empty()).then(|| match reply.headers["content-type"].as_str() {
            JSON => serde_json::from_slice(&bytes).unwrap(),
            _ => json!(String::from_utf8_lossy(&bytes)),
        });
        self.check(request, sent, &reply, body.as_ref());
        (reply.status, body.unwrap_or_default())
    }

    /// Checks the first event of a stream. `cause` has to bring one about.
    pub(super) fn watch(&self, path: &str, cause: impl FnOnce()) {
        let request = format!("GET {path}");
        let mut reply = self.open(&request, CLOSE, b"");
        assert_eq!(reply.status, 200, "{request}");
        cause();
        let mut lines = reply.body.by_ref().lines().map(Result::unwrap);
        let event: Value = lines.find_map(|line| serde_json::from_str(line.strip_prefix("data:")?).ok()).unwrap();
        self.check(&request, b"", &reply, Some(&event));
    }

    /// Hangs up after the 101.
    pub(super) fn upgrade(&self, request: &str, protocol: &str, body: &Value) {
        let sent = if body.is_null() { String::new() } else { body.to_string() };
        let reply = self.open(request, &format!("Connection: upgrade\r\nUpgrade: {protocol}"), sent.as_bytes());
        assert_eq!(reply.status, 101, "{request}");
        self.check(request, sent.as_bytes(), &reply, None);
    }

    /// Checks a value against one schema, where the operation also allows any object.
    pub(super) fn expect_schema(&self, name: &str, value: &Value) {
        let schema = json!({"$ref": format!("#/components/schemas/{name}")});
        self.tour.note(name, self.tour.document.faults(&schema, value, "answer"));
    }

    fn check(&self, request: &str, sent: &[u8], reply: &Reply, body: Option<&Value>) {
        let (method, target) = request.split_once(' ').unwrap();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (tour, operation) = (self.tour, self.tour.document.operation(method, path));
        tour.note(&format!("{operation} {}", reply.status), tour.answer_faults(&operation, reply, body));
        if reply.status < 400 {
            tour.note(&operation.to_string(), tour.request_faults(&operation, query, sent));
            tour.succeeded.lock().unwrap().insert(operation.to_string());
        }
    }

    fn open(&self, request: &str, headers: &str, body: &[u8]) -> Reply {
        let Self { address, authorization, .. } = self;
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(2 * SOON)).unwrap();
        let head = format!(
            "{request} HTTP/1.1\r\nHost: {address}\r\n{authorization}{headers}\r\nContent-Type: {JSON}\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
        let mut body = BufReader::new(stream);
        let head: Vec<_> = body.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        let headers = head.iter().filter_map(|line| line.split_once(": "));
        let headers = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
        Reply { status: head[0].split(' ').nth(1).unwrap().parse().unwrap(), headers, body }
    }
}
