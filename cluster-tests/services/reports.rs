//! A service's owner can look its requests up, and sees who gave each status.

use serde_json::{Value, json};

use super::Site;
use super::requests::owner_and_holder;
use crate::support::{expect_words, until};

fn listed(site: &Site, options: &str) -> Vec<Value> {
    let said = site.user.types(0, &format!("embermesh action requests web -o json {options}"));
    serde_json::from_str::<Value>(&said).expect(&said)["requests"].as_array().unwrap().clone()
}

#[test]
#[ignore = "needs Python"]
fn a_request_is_found_at_another_node_by_the_id_that_its_server_got() {
    let site = Site::start(owner_and_holder());
    site.deploy("");
    let id = site.about(2, "/page?token=secret -H 'X-Request-Id: not plain'")["headers"]["x-request-id"].clone();
    site.about(1, "/other");
    let [request] = &listed(&site, &format!("--id {id}"))[..] else { panic!("{:?}", listed(&site, "")) };
    let found = ["node", "method", "path", "status", "answered_by", "container"].map(|field| &request[field]);
    let container = &site.mesh[1].containers()[0]["container_id"];
    assert_eq!(json!(found), json!(["n2", "GET", "/page", 200, "server", container]));
    expect_words(&site.user.types(0, "embermesh action requests web --id 0"), &["no request has the id `0`"]);
    let of_function = "embermesh action create f builtin:echo && ! embermesh action requests f";
    expect_words(&site.user.types(0, of_function), &["is no service"]);
}

#[test]
#[ignore = "needs Python"]
fn failures_tell_the_servers_status_from_the_meshs_and_from_a_caller_who_left() {
    let site = Site::start(owner_and_holder());
    site.deploy("--timeout 4s");
    site.about(2, "/");
    let page = site.curl(2, 0, "/slow?sleep=600");
    assert_eq!(site.status(2, "/left?sleep=600"), "000");
    site.about(2, "/break?how=503");
    site.curl(2, 0, "/broken");
    until("all three are listed", || listed(&site, "--failed").len() == 3);
    let failed = listed(&site, "--failed");
    let told = Vec::from_iter(failed.iter().map(|it| [&it["path"], &it["status"], &it["answered_by"]]));
    assert_eq!(json!(told), json!([["/broken", 503, "server"], ["/left", 499, "nobody"], ["/slow", 504, "mesh"]]));
    expect_words(&page, &[failed[2]["id"].as_str().unwrap()]);
    expect_words(&site.user.types(0, "embermesh action requests web"), &["GET /slow", "mesh: the service began no"]);
    for answerer in ["server", "mesh"] {
        let labels = format!(r#"namespace="guest",action="web",answered_by="{answerer}",class="5xx""#);
        assert!(site.has_metric(2, &format!("action_responses_total{{{labels}}} 1")));
    }
}

#[test]
#[ignore = "needs Python"]
fn a_body_that_breaks_off_is_listed_as_a_failure_unless_its_reader_left() {
    let site = Site::start(owner_and_holder());
    site.deploy("");
    for node in [1, 2] {
        site.status(node, "/events -m 1");
        site.status(node, "/broken");
    }
    until("both are listed", || listed(&site, "--failed").len() == 2);
    for request in listed(&site, "--failed") {
        assert_eq!(request["path"], "/broken");
        expect_words(request["why"].as_str().unwrap(), &["the body broke off"]);
    }
    assert_eq!(listed(&site, "").len(), 4);
}

#[test]
#[ignore = "needs Python"]
fn every_request_that_waited_for_a_start_says_so() {
    let site = Site::start(owner_and_holder());
    site.deploy("");
    let folder = tempfile::tempdir().unwrap();
    let go = folder.path().join("go");
    let prelude = format!("import os, time\nwhile not os.path.exists({go:?}): time.sleep(0.02)\n");
    site.user.saves("web/server.py", &(prelude + super::SERVER));
    site.user.types(0, "embermesh action update web web");
    site.mesh.await_action("web");
    let request = format!("GET / HTTP/1.1\r\nHost: {}\r\n\r\n", super::HOST);
    let mut callers = [1, 1, 2, 2].map(|node| site.send(node, &request));
    until("all wait", || [1, 2].iter().all(|node| site.mesh[*node].status()["queued"] == 2));
    std::fs::write(go, "").unwrap();
    callers.iter_mut().for_each(|caller| drop(super::read_until(caller, "200 OK")));
    site.about(2, "/");
    let awaited = Vec::from_iter(listed(&site, "").iter().map(|request| request["waited_for"].clone()));
    assert_eq!(awaited, ["slot", "start", "start", "start", "start"]);
}

#[test]
#[ignore = "needs Python"]
fn the_log_of_a_service_that_floods_its_output_counts_the_dropped_lines_and_has_the_last() {
    let site = Site::start(owner_and_holder());
    site.user.types(0, "embermesh deploy web --run 'seq 2000000; exec python3 server.py'");
    site.await_line(" 2000000");
    site.await_line("lines were dropped here");
}
