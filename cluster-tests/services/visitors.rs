//! Clients stay with the container that has their session. Each of two nodes has a container.

use super::Site;
use crate::support::{Plan, expect_words, until};

const LOGIN: &str = "'/?header=Set-Cookie:+login=1' -c jar";

fn two_containers(options: &str) -> Site {
    let site = Site::start(Plan::nodes(2));
    site.deploy(&format!("--min-warm 2 {options}"));
    site.await_two_containers();
    site
}

impl Site {
    pub(super) fn await_two_containers(&self) {
        let has_one = |node: usize| self.mesh[node].containers().iter().any(|it| it["state"] == "warm");
        until("each node has a container", || has_one(1) && has_one(2));
    }
}

#[test]
#[ignore = "needs Python"]
fn a_client_with_a_cookie_stays_with_its_container_as_long_as_that_exists() {
    let mut site = two_containers("");
    let home = site.about(1, LOGIN)["instance"].clone();
    let visit = site.about(2, "/ -b jar");
    assert_eq!(visit["instance"], home);
    assert_eq!(visit["headers"]["cookie"], "login=1");
    assert_ne!(site.about(2, "/")["instance"], home);

    site.mesh.agent(1).stop();
    expect_words(&site.curl(2, 0, "/ -i -b jar"), &[" 200 ", "set-cookie: __sticky="]);
}

#[test]
#[ignore = "needs Python"]
fn a_visitor_at_another_node_wakes_its_container() {
    let site = two_containers("");
    let home = site.about(1, LOGIN)["instance"].clone();
    let container = site.mesh[1].containers()[0]["container_id"].clone();
    site.user.types(0, &format!("embermesh pause {container} --force"));
    until("it is paused", || site.mesh[1].containers()[0]["state"] == "paused");
    assert_eq!(site.about(2, "/ -b jar")["instance"], home);
}

#[test]
#[ignore = "needs Python"]
fn an_mcp_session_stays_with_its_container_without_cookies() {
    let site = two_containers("");
    let answer = site.curl(1, 0, "'/?header=Mcp-Session-Id:+abc' -i");
    let header = answer.lines().find(|line| line.starts_with("mcp-session-id")).unwrap();
    let visit = site.about(2, &format!("/ -H '{header}'"));
    assert_eq!(visit["headers"]["mcp-session-id"], "abc");
    expect_words(&answer, &[visit["instance"].as_str().unwrap()]);
}

#[test]
#[ignore = "needs Python"]
fn an_option_makes_all_clients_stay_or_none() {
    for (option, first_request, stays) in [("always", "/ -c jar", true), ("never", LOGIN, false)] {
        let site = two_containers(&format!("--sticky {option}"));
        let home = site.about(1, first_request)["instance"].clone();
        assert_eq!(site.about(2, "/ -b jar")["instance"] == home, stays);
        expect_words(&site.user.types(0, "embermesh action get web"), &["sticky", option]);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_visitor_keeps_its_container_at_a_node_that_has_just_restarted() {
    let mut site = two_containers("");
    let home = site.about(1, LOGIN)["instance"].clone();
    site.mesh.agent(2).kill_and_restart();
    assert_eq!(site.about(2, "/ -b jar")["instance"], home);
}
