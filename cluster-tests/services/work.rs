//! Programs that work between their requests keep their containers.

use super::{SERVER, Site};
use crate::support::{Plan, expect_words, until};

impl Site {
    fn await_veto(&self, reason: &str) {
        until("the program has vetoed", || {
            !self.has_metric(1, &format!("veto_reasons_total{{reason=\"{reason}\"}} 0"))
        });
        let container = &self.mesh[1].containers()[0];
        assert_eq!(container["state"], "warm");
        expect_words(container["why"].as_str().unwrap(), &[&format!("Its program is {reason}")]);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_busy_program_outlasts_its_grace_and_finishes_after_a_deployment() {
    let site = Site::start(Plan::nodes(1).set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "1s"));
    site.deploy("");
    site.about(1, "/job");
    site.await_veto("busy");
    site.deploy("--env GREETING=new");
    site.await_line("has ended: another version serves now");
    site.await_line("the job ends with 3600 s left");
}

#[test]
#[ignore = "needs Python"]
fn an_unchanged_program_that_computes_is_not_paused() {
    let site = Site::start(Plan::nodes(1).set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "8s"));
    let prelude = "import threading, time
def compute():
    while True: sum(range(10**6)); time.sleep(0.05)
threading.Thread(target=compute).start()
";
    site.user.saves("web/server.py", &(prelude.to_owned() + SERVER));
    site.deploy("");
    site.await_veto("working");
}

#[test]
#[ignore = "needs Python"]
fn a_busy_program_that_was_paused_for_a_neighbour_resumes_by_itself() {
    let site = Site::start(Plan::nodes(1).memory_of(1, "400MiB").set("EMBERMESH_ENGINE_CHARGE", "limit"));
    site.deploy("--memory 256");
    let instance = site.about(1, "/job")["instance"].clone();
    site.user.types(0, "embermesh action create other builtin:echo --memory 256 && embermesh invoke other");
    assert!(site.has_metric(1, r#"vetoes_overruled_total{reason="busy"} 1"#));
    until("it is warm", || site.mesh[1].containers().iter().any(|it| it["action"] == "web" && it["state"] == "warm"));
    assert_eq!(site.about(1, "/")["instance"], instance);
}

#[test]
#[ignore = "needs Python and root"]
fn an_answer_from_outside_the_mesh_wakes_a_paused_service() {
    let outside = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let plan = Plan::nodes(1).set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "200ms");
    let port = outside.local_addr().unwrap().port();
    let site = Site::start(plan.set("EMBERMESH_SERVICES_REACH", "127.0.0.1/32"));
    let prelude = format!(
        "import socket, threading
call = socket.create_connection(('169.254.77.1', {port}))
threading.Thread(target=lambda: print('heard', call.recv(9), flush=True), daemon=True).start()
",
    );
    site.user.saves("web/server.py", &(prelude + super::SERVER));
    site.deploy("");
    let (mut call, _) = outside.accept().unwrap();
    site.await_pause_of("web");
    std::io::Write::write_all(&mut call, b"news").unwrap();
    site.await_log("web", "heard b'news'");
}
