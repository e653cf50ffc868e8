//! Containers outlive a restart and a crash of their agent, and end in good order if it stays away.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{SERVER, Site};
use crate::support::agent::free_address;
use crate::support::{Mesh, Plan, Start as _, expect_words, until};

const LOGIN: &str = "'/?header=Set-Cookie:+login=1' -c jar";

impl Site {
    /// Requests at a node go on during `work`. Returns the servers that have answered them.
    fn instances_during(&self, node: usize, arguments: &str, work: impl FnOnce()) -> Vec<Value> {
        let is_over = AtomicBool::new(false);
        let curl = format!("curl -sSf -m 60 --connect-to ::{} http://{}{arguments}", self.ingress(node), super::HOST);
        let visit = || {
            let mut instances = Vec::new();
            loop {
                let is_last = is_over.load(Ordering::Relaxed);
                let answer: Value = serde_json::from_str(&self.user.types(0, &curl)).unwrap();
                instances.push(answer["instance"].clone());
                if is_last {
                    instances.dedup();
                    return instances;
                }
            }
        };
        thread::scope(|scope| {
            let visitor = scope.spawn(visit);
            work();
            is_over.store(true, Ordering::Relaxed);
            visitor.join().unwrap()
        })
    }

    /// The second node joins the work only when the first has the service.
    pub(super) fn at_first_of_two(options: &str) -> Self {
        let site = Self::start(Plan::nodes(2));
        site.user.types(0, "embermesh drain --node n2");
        until("n1 knows of the drain", || site.mesh.sees(1, "n2", "draining"));
        site.deploy(options);
        site.user.types(0, "embermesh undrain --node n2");
        site.mesh.hears_of_container(2, 1);
        site
    }

    fn await_no_containers(&self) {
        until("its containers have gone", || {
            self.mesh[1].container_folders().is_empty()
                && !self.mesh.place.processes().iter().any(|it| it.is_supervisor())
        });
    }
}

#[test]
#[ignore = "needs Python"]
fn requests_at_a_peer_wait_through_a_restart_for_the_same_server() {
    for options in ["", "--instances 1", "--volume"] {
        let site = Site::at_first_of_two(options);
        let home = site.about(2, "/")["instance"].take();
        let restart_twice = || (0..2).for_each(|_| site.mesh[1].restart_in_place());
        assert_eq!(site.instances_during(2, "/", restart_twice), [home], "{options}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_visitor_keeps_its_session_through_a_restart_and_a_crash() {
    let mut site = Site::start(Plan::nodes(2));
    site.deploy("--min-warm 2");
    site.await_two_containers();
    let home = site.about(1, LOGIN)["instance"].take();
    assert_eq!(site.instances_during(2, "/ -b jar", || site.mesh[1].restart_in_place()), std::slice::from_ref(&home));
    let mut waiting = site.user.shell(&format!(
        "curl -sS -m 60 --connect-to ::{} http://{}/ -b jar > answer",
        site.ingress(2),
        super::HOST
    ));
    site.mesh.agent(1).kill();
    until("n2 misses n1", || !site.mesh.sees(2, "n1", "live"));
    let mut waiting = waiting.spawn().unwrap();
    site.rejoin_first();
    assert!(waiting.wait().unwrap().success());
    expect_words(&site.user.types(0, "cat answer"), &[home.as_str().unwrap()]);
    assert_eq!(site.about(1, "/ -b jar")["instance"], home);
}

#[test]
#[ignore = "needs Python"]
fn visitors_of_the_node_itself_wait_through_its_restart() {
    let site = Site::of(Plan::nodes(1).set("EMBERMESH_LISTEN_INGRESS", &free_address().to_string()).start());
    site.deploy("");
    let home = site.about(1, "/")["instance"].take();
    let restart_often = || (0..3).for_each(|_| site.mesh[1].restart_in_place());
    assert_eq!(site.instances_during(1, "/", restart_often), [home]);
}

#[test]
#[ignore = "needs Python"]
fn a_node_serves_its_visitors_while_a_slow_request_holds_its_restart_up() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("");
    let (before, ingress) = (site.mesh[1].status()["epoch"].take(), site.ingress(1));
    let curl = |path| format!("curl -sSf -m 20 --connect-to ::{ingress} http://{}{path}", super::HOST);
    let mut held = site.user.shell(&curl("/held -o /dev/null")).spawn().unwrap();
    until("it has come", || site.curl(1, 0, "/").contains("/held"));
    // Makes that request a slow one.
    site.about(1, "/?sleep=1.1");
    site.mesh[1].signal(Signal::SIGUSR2);
    until("the restart has begun", || site.mesh[1].status()["ready"] == false);
    site.user.types(0, &curl("/"));
    // Its own answer may be overtaken by the restart.
    site.user.types(0, &format!("{} || true", curl("/release")));
    assert!(held.wait().unwrap().success());
    site.mesh[1].await_agent_after(&before);
}

#[test]
#[ignore = "needs Python"]
fn an_adopted_server_ends_in_good_order_when_its_node_is_interrupted() {
    let mut site = Site::saving_in(Plan::nodes(1), 1, "");
    let count = site.count_file();
    site.mesh[1].restart_in_place();
    site.mesh[1].signal(Signal::SIGINT);
    site.mesh.agent(1).expect_clean_end();
    site.await_no_containers();
    assert_eq!(fs::read(count).unwrap(), b"x");
}

#[test]
#[ignore = "needs Python"]
fn a_server_whose_service_was_deleted_meanwhile_is_removed() {
    let mut site = Site::at_first_of_two("");
    site.mesh.agent(1).kill();
    site.user.types(0, "embermesh action delete web --api $n2");
    site.rejoin_first();
    site.await_no_containers();
}

#[test]
#[ignore = "needs Python"]
fn requests_to_a_volume_wait_while_its_agent_is_stopped_and_started() {
    let mut site = Site::at_first_of_two("--volume");
    assert_eq!(site.about(2, "/count"), 1);
    let mut waiting = site.user.shell(&format!(
        "curl -sf -o /dev/null -m 60 --connect-to ::{} http://{}/count",
        site.ingress(2),
        super::HOST
    ));
    site.mesh.agent(1).stop();
    let mut waiting = waiting.spawn().unwrap();
    site.rejoin_first();
    assert!(waiting.wait().unwrap().success());
    assert_eq!(site.about(2, "/count"), 3);
}

#[test]
#[ignore = "needs Python"]
fn a_server_without_an_agent_is_paused_and_then_goes_on_with_its_work_its_output_and_its_siblings() {
    let ticks = "import itertools, os, threading, time, urllib.request
def tick():
    for number in itertools.count():
        print('tick', number)
        if os.path.exists(os.environ['GO']):
            return print('it has', urllib.request.urlopen(os.environ['EMBERMESH_SERVICES'] + '/web').status)
        time.sleep(0.05)
threading.Thread(target=tick).start()
";
    let mut site = Site::start(Plan::nodes(1));
    site.user.saves("web/server.py", &(ticks.to_owned() + SERVER));
    site.deploy("--no-pause --env GO $HOME/go");
    site.mesh.agent(1).kill();
    until("it is paused", || {
        let mut all = site.mesh.place.processes().into_iter().filter(|it| !it.is_supervisor()).peekable();
        all.peek().is_some() && all.all(|it| it.is_paused())
    });
    site.user.saves("go", "");
    site.rejoin_first();
    site.await_line("it has 200");
    assert!(!site.user.types(0, "embermesh action logs web").contains("tick 0\n"));
}

#[test]
#[ignore = "needs Python"]
fn a_server_whose_agent_stays_away_ends_in_good_order() {
    let mut site = Site::saving_in(Plan::nodes(1).set("EMBERMESH_ENGINE_MAX_ABSENCE", "1s"), 1, "");
    let count = site.count_file();
    site.mesh.agent(1).kill();
    site.await_no_containers();
    assert_eq!(fs::read(count).unwrap(), b"x");
}

#[test]
#[ignore = "needs Python"]
fn a_server_that_was_started_under_other_rules_ends_in_good_order_before_the_next() {
    let mut site = Site::saving_in(Plan::nodes(1), 1, "");
    let before = site.about(1, "/")["instance"].take();
    site.mesh.agent(1).kill();
    site.mesh.agent(1).settings.env.push(("EMBERMESH_ENGINE_TASKS", "500".into()));
    site.rejoin_first();
    assert_eq!(site.about(1, "/count"), 2);
    assert_ne!(site.about(1, "/")["instance"], before);
}

#[test]
#[ignore = "needs Python"]
fn a_server_whose_service_has_changed_or_whose_place_is_taken_serves_no_more() {
    for command in ["embermesh deploy web --env GREETING=new", "true"] {
        let mut site = Site::at_first_of_two("--instances 1");
        let before = site.about(2, "/")["instance"].take();
        site.mesh.agent(1).kill();
        until("n2 misses n1", || !site.mesh.sees(2, "n1", "live"));
        site.user.types(0, &format!("export EMBERMESH_API=$n2; embermesh forget n1 && {command}"));
        let after = site.about(2, "/")["instance"].take();
        assert_ne!(after, before);
        site.rejoin_first();
        assert_eq!(site.about(1, "/")["instance"], after, "{command}");
        until("the old container has gone", || site.mesh[1].container_folders().is_empty());
    }
}

#[test]
#[ignore = "needs Python"]
fn an_agent_with_broken_settings_does_not_restart() {
    let site = Site::start(Plan::nodes(1));
    site.deploy("");
    let before = site.mesh[1].status()["epoch"].take();
    fs::write(site.mesh[1].data_dir().join("agent.toml"), "[engine]\nmemry = 1").unwrap();
    site.mesh[1].signal(Signal::SIGUSR2);
    until("it says why", || site.mesh[1].log().contains("the agent does not restart"));
    assert_eq!(site.mesh[1].status()["epoch"], before);
}

#[test]
#[ignore = "needs Python"]
fn an_idle_function_is_adopted_and_one_that_was_running_is_not() {
    let code = "import os, time
born = os.urandom(8).hex()
def main(args):
    if 'mark' in args:
        open(args['mark'], 'w').close()
        time.sleep(600)
    return {'born': born}
";
    let mut mesh = Mesh::of(1);
    let call = |mesh: &Mesh, name: &str| {
        mesh[1].post(&format!("/api/v1/namespaces/_/actions/{name}?blocking=true&result=true"), &json!({})).expect(200)
    };
    let born = ["idle", "busy"].map(|name| {
        mesh[1].create(name, &json!({"exec": {"kind": "python:3", "code": code}}));
        call(&mesh, name)
    });
    let mark = mesh.place.file("mark");
    mesh[1].post("/api/v1/namespaces/_/actions/busy", &json!({"mark": mark})).expect(202);
    until("it runs", || mark.exists());
    mesh.agent(1).kill();
    // A function knows the address of its node's API.
    *mesh.agent(1) = mesh[1].settings.clone().start();
    assert_eq!(call(&mesh, "idle"), born[0]);
    assert_ne!(call(&mesh, "busy"), born[1]);
    mesh[1].restart_in_place();
    assert_eq!(call(&mesh, "idle"), born[0]);
}

#[test]
#[ignore = "needs Python"]
fn a_service_starts_again_after_a_stop_of_its_node_without_a_request() {
    let mut site = Site::start(Plan::nodes(1));
    site.deploy("--volume");
    site.mesh.agent(1).stop();
    site.mesh.agent(1).restart();
    until("it runs again", || site.containers_of("web").iter().any(|it| it["state"] == "warm"));
}
