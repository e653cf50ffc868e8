//! People sign in to private services.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::json;

use super::{DEPLOY, HOST, SERVER, read_until};
use crate::support::{Browser, Host, Hosts, SOON, expect_words, until};

const INGRESS: &str = "--ingress 0.0.0.0:80";

/// Starts a mesh with the service `web`, and returns a visitor's key.
fn start(node: &Host, grant: &str) -> String {
    node.sh(&format!("mkdir web; embermesh init {INGRESS}"));
    fs::write(node.home.join("web/server.py"), SERVER).unwrap();
    expect_words(&node.sh(&format!("{DEPLOY} 2>&1")), &["the service is private", "key create guest --visit web"]);
    node.sh(&format!("embermesh key create guest {grant}")).trim().to_owned()
}

#[test]
#[ignore = "needs root, Python and Chromium"]
fn a_browser_signs_in_once_and_comes_to_the_page_that_it_had_asked_for() {
    let hosts = Hosts::new(1);
    let key = start(hosts.host(1), "--visit web");
    let mut shell = hosts.host(1).command("sh");
    shell.env_remove("TMPDIR");
    let mut browser = Browser::start(shell);
    browser.open(&format!("http://{HOST}/report?a=b#part"));
    for (typed, answer) in [("wrong", "mistyped"), (&format!(" {key} "), "/report?a=b")] {
        browser.fill("input", typed);
        browser.press("button", "Sign in");
        browser.sees(answer);
    }
    assert_eq!(browser.eval("location.hash"), "#part");
    assert_eq!(browser.eval("fetch('/', {method: 'POST'}).then(it => [it.status, document.cookie])"), json!([200, ""]));
    browser.open(&format!("http://{HOST}/.embermesh/sign-out"));
    browser.sees("is private");
    browser.open(&format!("http://{HOST}/again"));
    browser.until("document.forms[0]?.action.endsWith('again')");
}

#[test]
#[ignore = "needs root and Python"]
fn a_sign_in_holds_at_every_node_for_the_pages_of_one_service_until_its_key_is_revoked() {
    let hosts = Hosts::new(2);
    let [first, second] = hosts.all() else { panic!() };
    let key = start(first, "--rights invoke");
    let (id, secret) = key.split_once(':').unwrap();
    first.sh(&format!("{DEPLOY} --name other"));
    second.sh(&format!("{} {INGRESS}", first.sh("embermesh token | head -n 1").trim()));
    let sign_in = format!("curl -sSi -m 60 -d key={key} {HOST}/.embermesh/sign-in");
    expect_words(&first.sh(&format!("{sign_in} -H 'Origin: http://other.guest.localhost'")), &[" 403 "]);
    let signed = first.sh(&sign_in);
    let cookie = signed.split_once("set-cookie: ").unwrap().1.split(';').next().unwrap();
    let visit = |options: &str| second.sh(&format!("curl -sSi -m 60 -u ada:pw -b 'a=1; {cookie}' {options} {HOST}"));
    until("the second node serves it", || visit("").contains(" 200 "));
    let seen = visit("");
    expect_words(&seen, &["Basic YWRhOnB3", "a=1", "cache-control: private"]);
    assert!(!seen.contains(id) && !cookie.contains(secret), "{seen}");
    for (options, answer) in [
        ("-H 'Host: other.guest.localhost'", " 401 "),
        ("-H 'Origin: http://other.guest.localhost'", " 403 "),
        ("-H 'Sec-Fetch-Site: same-site' -H 'Sec-Fetch-Dest: iframe'", " 403 "),
        ("-H 'Sec-Fetch-Site: same-site' -H 'Sec-Fetch-Dest: document' -d a", " 403 "),
        ("-H 'Sec-Fetch-Site: cross-site' -H 'Sec-Fetch-Dest: document'", " 200 "),
        (
            "-H 'Sec-Fetch-Site: cross-site' -H 'Sec-Fetch-Dest: empty' -H 'Sec-Fetch-Mode: navigate'",
            "ancestors 'self'",
        ),
        ("-H 'Sec-Fetch-Site: cross-site' -H 'Sec-Fetch-Dest: empty' -H 'Sec-Fetch-Mode: cors'", " 403 "),
        (&format!("--connect-to ::{}: -H 'Accept: text/html'", first.ip), "takes keys only by TLS"),
    ] {
        expect_words(&visit(options), &[answer]);
    }

    let open = |path: &str, proof: &str, status| {
        let mut stream = second.inside(|| TcpStream::connect("127.0.0.1:80")).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let headers =
            format!("Host: {HOST}\r\nOrigin: http://{HOST}\r\n{proof}\r\nConnection: Upgrade\r\nUpgrade: echo");
        write!(stream, "GET {path} HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
        expect_words(&read_until(&mut stream, "\r\n\r\n"), &[status]);
        stream
    };
    let proofs = [format!("Cookie: {cookie}"), format!("X-Embermesh-Key: {key}")];
    let mut upgraded = proofs.each_ref().map(|proof| open("/upgrade", proof, " 101 "));
    let events = proofs.each_ref().map(|proof| open("/events?every=0.1", proof, " 200 "));
    let mut echoes = || upgraded.each_mut().map(|it| it.write_all(b"x").and_then(|()| it.read_exact(&mut [0])).is_ok());
    assert_eq!(echoes(), [true; 2]);
    first.sh(&format!("embermesh key revoke {id}"));
    until("the sign-in has ended", || visit("").contains(" 401 "));
    assert_eq!(echoes(), [false; 2]);
    for mut events in events {
        until("the events have ended", || !matches!(events.read(&mut [0; 4096]), Ok(1..)));
    }
}

#[test]
#[ignore = "needs root and Python"]
fn another_machine_is_told_a_way_that_works_from_there() {
    let hosts = Hosts::new(2);
    let [node, laptop] = hosts.all() else { panic!() };
    let made = node.json(&["init", "--ingress", "0.0.0.0:80"]);
    let deploy = format!("{DEPLOY} --api {} --auth {} --ca {}", node.ip, made["api_key"], made["ca_pin"]);
    laptop.sh("mkdir web");
    fs::write(laptop.home.join("web/server.py"), SERVER).unwrap();
    expect_words(&laptop.sh(&deploy), &["ssh -N -L"]);
    expect_words(&laptop.sh(&format!("{deploy} --public | tail -n 1 | sh")), &["for=10.9.0.2"]);
}

#[test]
#[ignore = "needs root and Python"]
fn a_visitors_key_opens_its_services_and_nothing_else() {
    let hosts = Hosts::new(1);
    let node = hosts.host(1);
    let key = start(node, "--visit 'wiki, web'");
    node.sh(&format!("{DEPLOY} --name other"));
    expect_words(&node.sh("embermesh key list"), &["visit wiki,web"]);
    let api = format!("https://{}:3233", node.ip);
    for (url, status) in [
        (HOST, "200"),
        ("other.guest.localhost", "403"),
        (&format!("{api}/api/v1/namespaces/guest/activations"), "401"),
        (&format!("{api}/metrics"), "401"),
    ] {
        let call = format!("curl -sSk -m 60 -o body -w %{{http_code}} -u {key} -H 'X-Embermesh-Key: {key}' {url}");
        assert_eq!(node.sh(&call), status, "{url}");
    }
}
