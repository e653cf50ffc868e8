//! Servers that fail or hang are replaced, and their logs say why.

use super::Site;
use crate::support::{Plan, at_once, expect_words, until};

impl Site {
    /// `000` if no answer came within two seconds.
    pub(super) fn status(&self, node: usize, path: &str) -> String {
        let at = self.ingress(node);
        let curl = format!("curl -s -m 2 -o /dev/null -w '%{{http_code}}' --connect-to ::{at} http://{}", super::HOST);
        self.user.types(0, &format!("{curl}{path} || true")).trim().to_owned()
    }

    #[track_caller]
    pub(super) fn await_line(&self, words: &str) {
        until(&format!("the log says `{words}`"), || self.user.types(0, "embermesh action logs web").contains(words));
    }
}

#[test]
#[ignore = "needs Python"]
fn a_container_that_fails_beside_a_healthy_one_loses_its_requests_and_is_replaced() {
    for (how, cause) in [("503", "GET /up answers 503"), ("drop", "GET /up failed")] {
        let site = Site::start(Plan::nodes(2));
        site.deploy("--min-warm 2 --ready /up");
        site.await_two_containers();
        site.mesh.hears_of_container(1, 2);
        site.about(1, &format!("/break?how={how}"));
        let failed = (0..30).filter(|_| site.status(1, "/").starts_with('5')).count();
        assert!((1..10).contains(&failed), "{failed} of 30 requests failed");
        site.await_line(&format!("has ended: it kept failing its readiness check: {cause}"));
        site.await_two_containers();
    }
}

#[test]
#[ignore = "needs Python"]
fn a_hung_server_is_replaced_although_its_callers_give_up_first() {
    let site = Site::start(Plan::nodes(2).memory_of(2, "0"));
    site.deploy("--timeout 5s --instances 1");
    site.about(1, "/break?how=hang");
    until("another container answers", || site.status(2, "/") == "200");
    site.await_line("has ended: it kept failing its readiness check: it got no answer");
}

#[test]
#[ignore = "needs Python"]
fn requests_that_time_out_cost_a_ready_server_nothing() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("--timeout 3s");
    let instance = site.about(1, "/?first")["instance"].clone();
    at_once(6, |_| expect_words(&site.curl(1, 0, "/?sleep=600 -i"), &[" 504 "]));
    let checks = |about: &serde_json::Value| about["seen"].as_array().unwrap().iter().filter(|it| *it == "/").count();
    until("it is checked after its start", || checks(&site.about(1, "/?again")) > 1);
    assert_eq!((&site.about(1, "/")["instance"], site.mesh[1].containers().len()), (&instance, 1));
}

#[test]
#[ignore = "needs Python"]
fn the_health_path_of_each_node_fails_while_the_only_container_is_unready() {
    let site = Site::start(Plan::nodes(2).memory_of(2, "0"));
    site.deploy("--instances 1 --no-pause --ready /ready --health /up");
    site.about(1, "/break?how=503");
    assert_eq!(site.status(1, "/"), "503");
    until("both nodes say so", || [1, 2].iter().all(|node| site.status(*node, "/up") == "503"));
    site.await_line("the container fails its readiness check: GET /ready answers 503");
}

#[test]
#[ignore = "needs Python"]
fn the_log_says_that_a_container_ran_out_of_memory_or_gave_way_to_a_new_version() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("--memory 128");
    // The second request may find the server gone before the engine does.
    site.curl(1, 0, &format!("/take?mb=400 http://{}/", super::HOST));
    site.await_line("has ended: out of memory");
    site.about(1, "/");
    site.deploy("--memory 160");
    site.await_line("has ended: another version serves now");
}

#[test]
#[ignore = "needs Python"]
fn a_server_that_exits_at_each_start_is_refused_at_a_node_that_cannot_run_it() {
    let site = Site::start(Plan::nodes(2).memory_of(2, "0"));
    site.deploy("--health /up");
    site.user.types(0, "echo 'exit(1)' > web/server.py && embermesh action update web web");
    site.mesh.await_action("web");
    expect_words(&site.curl(2, 0, "/ -i"), &[" 503 ", "the service did not start"]);
    assert_eq!(site.status(2, "/up"), "503");
    site.await_line("has ended: it did not start");
}

#[test]
#[ignore = "needs Python"]
fn health_checks_alone_bring_back_a_server_that_failed_to_start_for_another_node() {
    let site = Site::start(Plan::nodes(3).memory_of(2, "0").memory_of(3, "0"));
    let folder = tempfile::tempdir().unwrap();
    let outage = folder.path().join("outage");
    let prelude = format!("import os\nassert not os.path.exists({outage:?})\n");
    site.user.saves("web/server.py", &(prelude + super::SERVER));
    site.deploy("--health /up");
    std::fs::write(&outage, "").unwrap();
    site.user.types(0, "embermesh action update web web");
    site.mesh.await_action("web");
    assert_eq!(site.status(1, "/ -m 60"), "503");
    until("a node without a request knows", || site.status(2, "/up") == "503");
    std::fs::remove_file(outage).unwrap();
    until("it runs again", || site.status(3, "/up") == "200" && site.status(2, "/up") == "200");
    assert!(site.mesh[1].containers().iter().any(|container| container["state"] == "warm"));
}

#[test]
#[ignore = "needs Python"]
fn a_service_whose_only_node_is_drained_says_so_to_visitors_and_monitors() {
    let site = Site::start(Plan::nodes(2));
    site.deploy("--require node=n2 --health /up");
    site.user.types(0, "embermesh drain --node n2");
    until("monitors hear of it", || site.curl(1, 0, "/up").contains("no live node"));
    expect_words(&site.curl(1, 0, "/ -i"), &[" 503 ", "drained"]);
    site.user.types(0, "embermesh undrain --node n2");
    until("it serves again", || site.curl(1, 0, "/ -i").contains(" 200 "));
}
