//! The API as an HTTP server, and as proxies see it.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;
use socket2::{Domain, Socket, Type};

use super::fixtures::*;
use super::web_client::{exchange, request};
use crate::support::api::blocking;
use crate::support::{Mesh, Plan, SOON, allow_all_files};

pub(super) fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn haproxys_health_checks_follow_readiness_under_any_host_name() {
    let mesh = Mesh::of(1);
    let checks = ["OPTIONS / HTTP/1.0", "OPTIONS /readyz HTTP/1.0", "HEAD /readyz HTTP/1.0\r\nHost: shop.example"];
    let status = |check: &str| exchange(&mesh[1], format!("{check}\r\n\r\n").as_bytes()).status;
    assert_eq!(checks.map(status), [200; 3]);
    mesh[1].post("/mesh/v1/drain", &json!({})).expect(200);
    assert_eq!(checks.map(status), [503; 3]);
    let others =
        ["OPTIONS /livez HTTP/1.0", "OPTIONS / HTTP/1.0\r\nOrigin: http://localhost", "OPTIONS /redyz HTTP/1.0"];
    assert_eq!(others.map(status), [200, 200, 404]);
}

#[test]
fn an_open_api_answers_to_nginxs_upstream_name_and_to_its_configured_names() {
    let mesh = Plan::nodes(1).set("EMBERMESH_LISTEN_NAMES", "API.example, fd00::1").start();
    for (rest, status) in [
        ("HTTP/1.0\r\nHost: my_backend", 200),
        ("HTTP/1.1\r\nHost: my_backend", 403),
        ("HTTP/1.0\r\nHost: other.example", 403),
        ("HTTP/1.1\r\nHost: api.example:8080\r\nOrigin: https://api.example", 200),
        ("HTTP/1.1\r\nHost: [fd00::1]", 200),
        ("HTTP/1.1\r\nHost: api.example\r\nOrigin: https://other.example", 403),
        ("HTTP/1.1\r\nHost: localhost\r\nHost: other.example", 400),
    ] {
        let sent = format!("GET /api/v1/namespaces {rest}\r\nConnection: close\r\n\r\n");
        assert_eq!(exchange(&mesh[1], sent.as_bytes()).status, status, "{rest}");
    }
}

#[test]
fn a_response_has_the_status_and_the_header_that_its_request_calls_for() {
    let mesh = Mesh::of(1);
    put(&mesh[1], "actions/a", &echo());
    let (action, long) = (path("actions/a?overwrite=true"), format!("/{}", "a".repeat(70_000)));
    for (method, path, header, status, name, value) in [
        ("OPTIONS", &*action, "A: b", 200, "allow", "GET, HEAD, PUT, DELETE, POST, OPTIONS"),
        ("OPTIONS", "*", "A: b", 200, "content-length", "0"),
        ("POST", "/readyz", "A: b", 405, "allow", "GET, HEAD, OPTIONS"),
        ("POST", &action, "Content-Encoding: br", 415, "accept-encoding", "gzip, deflate, zstd"),
        ("HEAD", "/mesh/v1/events", "A: b", 200, "x-accel-buffering", "no"),
        ("PUT", &action, "If-None-Match: *", 412, "content-type", "application/json"),
        ("DELETE", &action, "If-Match: \"1\"", 412, "content-type", "application/json"),
        ("GET", &long, "A: b", 414, "connection", "close"),
    ] {
        let response = request(&mesh[1], method, path, &[header], echo().to_string().as_bytes());
        assert_eq!((response.status, &*response.header(name)), (status, value), "{method} {header}");
        assert!(response.header("date").ends_with("GMT"), "{method} {header}");
    }
}

#[test]
fn parameters_are_unpacked_within_the_limit_and_decoded_by_their_charset() {
    let mesh = Plan::nodes(1).set("EMBERMESH_LIMITS_PAYLOAD_MAX", "1000B").start();
    put(&mesh[1], "actions/a", &echo());
    let post = |header, body: &[u8]| request(&mesh[1], "POST", &blocking("a"), &[header], body);
    let (plain, latin) = (r#"{"a":"ü"}"#, "Content-Type: application/json; charset=ISO-8859-1");
    let packed = gzip(plain.as_bytes());
    let zlib = b"x\x9c\xabVJT\xb2R:\xbcG\xa9\x16\x00\x12\x07\x03\x9b";
    for (header, body) in [
        ("Content-Encoding: identity, X-GZIP", &*packed),
        ("Content-Encoding: deflate", zlib),
        ("Content-Encoding: deflate", &zlib[2..zlib.len() - 4]),
        ("Content-Encoding: zstd", &[b"\x28\xb5\x2f\xfd\x20\x0a\x51\0\0", plain.as_bytes()].concat()),
        ("Content-Encoding: UTF-8", plain.as_bytes()),
        (latin, b"{\"a\":\"\xfc\"}"),
        (latin, plain.as_bytes()),
        (latin, format!("\u{feff}{plain}").as_bytes()),
        (latin, b"\xff\xfe{\0\"\0a\0\"\0:\0\"\0\xfc\0\"\0}\0"),
    ] {
        let response = post(header, body);
        assert_eq!(response.json()["response"]["result"]["echo"], json!({"a": "ü"}), "{header}: {}", response.json());
    }
    for (body, status) in [(&*gzip(&[b' '; 1376]), 413), (&packed[..packed.len() - 1], 400), (b"{}", 400)] {
        assert_eq!(post("Content-Encoding: gzip", body).status, status);
    }
}

#[test]
#[ignore = "needs 10,000 open files"]
fn a_client_that_forgets_its_connections_loses_its_oldest_and_shuts_nobody_out() {
    allow_all_files();
    let mesh = Mesh::of(1);
    let ask = |mut stream: &TcpStream| {
        stream.write_all(b"HEAD /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let mut answer = [0; 1024];
        assert!(stream.read(&mut answer).unwrap() > 0 && answer.starts_with(b"HTTP/1.1 200"));
    };
    let answered = |host: u8| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 36, host], 0)).into()).unwrap();
        socket.connect(&mesh[1].0.into()).unwrap();
        // Shorter than the time after which the server closes any idle connection.
        socket.set_read_timeout(Some(SOON / 2)).unwrap();
        let stream = socket.into();
        ask(&stream);
        stream
    };
    let neighbour = answered(1);
    let mut forgotten: Vec<_> = (0..4_200).map(|_| answered(2)).collect();
    assert_eq!(forgotten[0].read(&mut [0]).unwrap(), 0);
    ask(&neighbour);
    answered(3);
}
