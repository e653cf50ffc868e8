//! An HTTP client that sends exactly the headers it is given, as tests of web actions need.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::Value;

use crate::support::{Api, SOON};

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: Vec<u8>,
}

/// Sends a request; `headers` are whole lines.
pub(crate) fn request(api: &Api, method: &str, path: &str, headers: &[&str], body: &[u8]) -> Response {
    let headers: String = headers.iter().flat_map(|line| [line, "\r\n"]).collect();
    let (host, length) = (api.0, body.len());
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n"
    );
    exchange(api, &[head.as_bytes(), body].concat())
}

/// Sends a request that ends its connection.
pub(crate) fn exchange(api: &Api, request: &[u8]) -> Response {
    let mut stream = TcpStream::connect(api.0).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream.write_all(request).unwrap();
    let mut all = Vec::new();
    stream.read_to_end(&mut all).unwrap();
    let body = all.split_off(all.windows(4).position(|window| window == b"\r\n\r\n").unwrap() + 4);
    let head = String::from_utf8(all).unwrap();
    Response { status: head.split(' ').nth(1).unwrap().parse().unwrap(), head, body }
}

impl Response {
    /// All values of a header, joined by `|`.
    pub(crate) fn header(&self, name: &str) -> String {
        let values = self.head.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        values.collect::<Vec<_>>().join("|")
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}
