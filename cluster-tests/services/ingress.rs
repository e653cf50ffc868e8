//! What the ingress passes on, changes and refuses.

use std::io::{ErrorKind, Read as _, Write as _, read_to_string};

use serde_json::json;

use super::{HOST, Site, read_until};
use crate::support::{Plan, Settings, expect_words, until};

#[test]
#[ignore = "needs Python"]
fn a_request_arrives_as_it_was_sent_but_for_the_headers_of_its_hop_and_its_caller() {
    let site = Site::start(Plan::nodes(2).memory_of(2, "0").set("EMBERMESH_LISTEN_TRUSTED_PROXIES", "127.0.0.2"));
    site.deploy("");
    let forged = "-H 'X-Forwarded-For: 192.0.2.1' -H 'X_Forwarded_For: 192.0.2.2' -H 'X-Forwarded-Proto: https' \
                  -H 'X-Embermesh-Tick: now' -H 'X_Embermesh_Tick: now' -H 'X.Embermesh~Tick: now' -H 'X.Forwarded.For: 192.0.2.2'";
    let own =
        "-H X-Request-Id:7 -H User-Agent: -H Accept: -H 'Authorization: Bearer t' -H 'Cookie: a=1' -H 'Cookie: b=2'";
    for node in [1, 2] {
        for hop in ["-H 'Connection: x-hop, host' -H 'X-Hop: 1'", "--http2-prior-knowledge", "--http2", "--http1.0"] {
            let about =
                site.about(node, &format!("'//a/../%2f%7E?b=%20&b' {own} {forged} {hop} -H 'X-Embermesh-Key: k'"));
            assert_eq!(about["line"], "GET //a/../%2f%7E?b=%20&b HTTP/1.1");
            let expected = json!({
                "host": HOST, "authorization": "Bearer t", "cookie": "a=1; b=2", "x-real-ip": "127.0.0.1",
                "x-request-id": "7",
                "x-forwarded-for": "127.0.0.1", "x-forwarded-host": HOST, "x-forwarded-proto": "http",
                "forwarded": format!("for=127.0.0.1;host=\"{HOST}\";proto=http"),
            });
            assert_eq!(about["headers"], expected, "{hop}");
        }
        assert_eq!(site.about(node, "/ -X GET -H 'Transfer-Encoding: chunked' -d abc")["bytes"], 3);
        assert_eq!(site.about(node, "/ -H 'Expect: 100-continue' --expect100-timeout 90 -d abc")["bytes"], 3);
        assert_eq!(site.about(node, r#"'/?a={"b":"<"}'"#)["line"], "GET /?a={%22b%22:%22%3C%22} HTTP/1.1");
        let moved = site.curl(node, 0, "/moved -i -H 'Host: WEB.guest.localhost.:80'");
        expect_words(&moved, &[" 302 ", "location: /there", "set-cookie: a=1\r\nset-cookie: b=2"]);
        assert!(!moved.contains("x-hop") && !moved.contains("keep-alive"), "{moved}");
    }
    let proxied = site.about(1, &format!("/ --interface 127.0.0.2 {forged}"));
    let told = ["x-forwarded-for", "x-real-ip", "x-forwarded-proto"].map(|name| &proxied["headers"][name]);
    assert_eq!(told, ["192.0.2.1, 127.0.0.2", "192.0.2.1", "https"]);
    assert!(!proxied["headers"].to_string().contains("tick"), "{proxied}");
}

#[test]
#[ignore = "needs Python"]
fn ambiguous_oversized_and_slow_heads_never_reach_the_program() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("");
    let slow = ["", "GET /bad HTTP/1.1\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"].map(|begun| site.send(1, begun));
    let post = format!("POST /bad HTTP/1.1\r\nHost: {HOST}");
    for (status, head) in [
        (400, format!("{post}\r\nContent-Length: 1\r\nContent-Length: 2")),
        (400, format!("{post}\r\nContent-Length: +1")),
        (400, format!("{post}\r\nContent-Length: 5\r\nTransfer-Encoding: chunked")),
        (400, format!("{post}\r\nTransfer-Encoding: chunked\r\nContent-Length: 5")),
        (400, format!("{post}\r\nTransfer-Encoding : chunked")),
        (400, format!("{post}\r\nTransfer-Encoding: chunked, gzip")),
        (501, format!("{post}\r\nTransfer-Encoding: gzip, chunked")),
        (400, format!("{post}\r\nHost: other")),
        (400, format!("{post}:x")),
        (400, format!("GET http://other/bad HTTP/1.1\r\nHost: {HOST}")),
        (400, format!("GET /bad HTTP/1.1\r\nHost: other@{HOST}")),
        (400, "GET /bad HTTP/1.1".to_owned()),
        (404, "GET /mesh/v1/status HTTP/1.1\r\nHost: localhost".to_owned()),
        (501, format!("CONNECT {HOST}:80 HTTP/1.1")),
        (431, format!("{post}{}", "\r\nA: b".repeat(100))),
    ] {
        let line = read_until(&mut site.send(1, &format!("{head}\r\n\r\n")), "\r\n");
        assert!(line.contains(&format!(" {status} ")), "{head}: {line}");
    }
    let endless = format!("{post}\r\nA: {}", "a".repeat(64 << 10));
    expect_words(&read_until(&mut site.send(1, &endless[..64 << 10]), "\r\n"), &[" 431 "]);
    for (reason, count) in [("malformed", 13), ("unsupported", 2), ("unknown_host", 1)] {
        let line = format!("embermesh_ingress_refusals_total{{reason=\"{reason}\"}} {count}\n");
        until(&line, || site.user.types(0, "curl -sS http://$n1/metrics").contains(&line));
    }
    for mut stream in slow {
        stream.read_to_end(&mut Vec::new()).unwrap();
    }
    assert!(!site.about(1, "/")["seen"].to_string().contains("bad"));
}

#[test]
#[ignore = "needs Python"]
fn a_client_of_http_1_0_can_tell_a_broken_body_from_a_whole_one() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("");
    let get = |path| read_to_string(site.send(1, &format!("GET {path} HTTP/1.0\r\nHost: {HOST}\r\n\r\n")));
    assert!(get("/bytes?count=3").unwrap().ends_with("\r\n\r\nxxx"));
    assert_eq!(get("/broken").unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
#[ignore = "needs curl"]
fn idle_connections_make_way_for_a_caller_when_the_ingress_is_full() {
    let wrapper = || ["prlimit", "--nofile=256"].map(Into::into).into();
    let site = Site::start(Plan::nodes(1).each(|node| Settings { wrapper: wrapper(), ..node }));
    let _idle = Vec::from_iter((0..100).map(|_| site.send(1, "GET / HTTP/1.1\r\nHost: nobody\r\n\r\n")));
    expect_words(&site.curl(1, 0, "/"), &["no service has the host"]);
}

#[test]
#[ignore = "needs Python"]
fn the_health_path_wakes_nothing_and_a_node_that_stops_closes_its_port_while_its_last_request_ends() {
    let plan = Plan::nodes(1).set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "1s");
    let mut site = Site::start(plan.set("EMBERMESH_PROTOCOL_DRAIN_DEADLINE", "60s"));
    site.deploy("--health /up");
    let is_paused = || site.mesh[1].containers().iter().all(|container| container["state"] == "paused");
    until("the container is paused", is_paused);
    assert_eq!(site.curl(1, 0, "/up?probe=1"), "ok\n");
    assert!(is_paused() && !site.about(1, "/")["seen"].to_string().contains("/up"));

    let mut last = site.send(1, &format!("POST /last HTTP/1.1\r\nHost: {HOST}\r\nTransfer-Encoding: chunked\r\n\r\n"));
    until("the request has arrived", || site.about(1, "/")["seen"].to_string().contains("/last"));
    let ingress = site.ingress(1);
    site.mesh[1].signal(nix::sys::signal::SIGTERM);
    until("the port is closed", || std::net::TcpStream::connect(ingress).is_err());
    last.write_all(b"2\r\nab\r\n0\r\n\r\n").unwrap();
    expect_words(&read_to_string(last).unwrap(), &[" 200 ", "\"bytes\": 2"]);
    site.mesh.agent(1).expect_clean_end();
}

#[test]
#[ignore = "needs Python"]
fn the_health_path_fails_after_a_failed_start_until_the_service_is_mended() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("--health /up");
    site.user.types(0, "echo 'exit(1)' > web/server.py && embermesh action update web web");
    for path in ["/ -i", "/up -i"] {
        expect_words(&site.curl(1, 0, path), &[" 503 ", "did not start"]);
    }
    site.user.types(0, "embermesh action rollback web");
    assert_eq!(site.curl(1, 0, "/up"), "ok\n");
}

#[test]
#[ignore = "needs Python"]
fn visitors_count_against_the_namespaces_connections_also_after_an_upgrade() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("");
    site.user.types(0, "embermesh limits set guest --connections 2");
    let open = |path: &str, headers: &str| {
        let mut stream = site.send(1, &format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n"));
        (read_until(&mut stream, "\r\n")[9..12].to_owned(), stream)
    };
    let upgraded = open("/upgrade", "Connection: Upgrade\r\nUpgrade: echo\r\n");
    let idle = open("/", "");
    assert_eq!([&upgraded.0, &idle.0, &open("/", "").0], ["101", "200", "429"]);
    site.user.types(0, "embermesh action list");
    drop(upgraded);
    until("its seat is free", || open("/", "").0 == "200");
}
