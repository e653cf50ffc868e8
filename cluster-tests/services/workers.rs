//! Workers, and servers that are always on.

use std::collections::BTreeSet;

use super::Site;
use crate::support::{Plan, expect_words, soon, until};

const JOBS: &str = "embermesh deploy web --name jobs --worker --run 'while echo tick; do sleep 0.2; done'";

fn impatient(nodes: usize) -> Plan {
    Plan::nodes(nodes).set("EMBERMESH_PROTOCOL_CONCURRENT_GRACE", "1s").set("EMBERMESH_PROTOCOL_IDLE_TIMEOUT", "2s")
}

impl Site {
    /// The ids of so many running workers. No look finds more.
    fn await_workers(&self, count: usize) -> BTreeSet<String> {
        soon(&format!("{count} workers run"), || {
            let all = self.containers_of("jobs");
            assert!(all.len() <= count, "{all:?}");
            let warm = all.iter().filter(|it| it["state"] == "warm");
            Some(BTreeSet::from_iter(warm.map(|it| it["container_id"].as_str().unwrap().to_owned())))
                .filter(|warm| warm.len() == count)
        })
    }
}

fn node_of(container: &str) -> usize {
    container[1..2].parse().unwrap()
}

#[test]
#[ignore = "needs Python"]
fn a_worker_and_a_server_that_is_always_on_outlast_an_idle_neighbour() {
    let site = Site::start(impatient(2));
    site.user.types(0, JOBS);
    site.deploy("--always-on");
    let (worker, instance) = (site.await_workers(1), site.about(2, "/")["instance"].clone());
    site.user.types(0, "embermesh deploy web --name idle --run 'exec python3 server.py'");
    until("the neighbour has idled out", || site.containers_of("idle").is_empty());
    assert_eq!(site.await_workers(1), worker);
    let [server] = &site.containers_of("web")[..] else { panic!("not one server") };
    assert_eq!((&server["state"], &server["why"]), (&"warm".into(), &"It is a worker, or always on.".into()));
    assert_eq!(site.about(1, "/")["instance"], instance);
    expect_words(&site.user.types(0, "embermesh exec jobs -- echo inside"), &["inside"]);
}

#[test]
#[ignore = "needs Python"]
fn workers_stay_when_a_node_joins_move_in_a_drain_and_return_after_a_loss() {
    let mut site = Site::start(Plan::nodes(3));
    site.user.types(0, &format!("{JOBS} --instances 2"));
    let first = site.await_workers(2);
    site.mesh.add("n4");
    site.mesh.await_all_live();
    assert_eq!(site.await_workers(2), first);

    let busy = |workers: &BTreeSet<String>| workers.iter().map(|id| node_of(id)).max().unwrap();
    let drained = busy(&first);
    site.user.types(0, &format!("embermesh drain --node n{drained}"));
    let second = site.await_workers(2);
    assert!(second.iter().all(|id| node_of(id) != drained) && !second.is_disjoint(&first), "{second:?}");

    let lost = busy(&second);
    site.mesh.agent(lost).kill();
    until("the node is seen dead", || site.mesh.sees(1, &format!("n{lost}"), "dead"));
    assert!(site.await_workers(2).iter().all(|id| node_of(id) != lost));
}

#[test]
#[ignore = "needs Python"]
fn a_worker_that_ends_starts_again_and_one_that_crashes_soon_is_not_deployed() {
    let site = Site::start(Plan::nodes(1));
    let said = site.user.types(1, "embermesh deploy web --name jobs --worker --run 'echo no broker; exit 1'");
    expect_words(&said, &["does not start", "no broker"]);
    let said = site.user.types(1, "embermesh deploy web --name jobs --worker --run 'sleep 4; echo no queue; exit 3'");
    expect_words(&said, &["not deployed", "no queue", "exit code 3"]);
    site.user.types(0, "embermesh deploy web --name jobs --worker --run 'sleep 4'");
    let first = site.await_workers(1);
    until("another has started", || site.await_workers(1) != first);
}

#[test]
#[ignore = "needs Python"]
fn an_update_keeps_most_instances_running_and_its_command_returns_when_all_are_new() {
    let site = Site::start(Plan::nodes(2));
    let running = || Vec::from_iter(site.containers_of("web").into_iter().filter(|it| it["state"] == "warm"));
    site.deploy("--always-on --instances 4 --memory 128");
    let old = running();
    assert_eq!(old.len(), 4);
    std::thread::scope(|scope| {
        let update = scope.spawn(|| site.deploy("--env NEW=1"));
        until("the command has returned", || {
            assert!(running().len() >= 2);
            update.is_finished()
        });
    });
    assert_eq!(running().iter().filter(|it| it["revision"] != old[0]["revision"]).count(), 4);
}

#[test]
#[ignore = "needs Python"]
fn more_workers_than_a_namespace_may_have_containers_are_refused() {
    let site = Site::start(Plan::nodes(1));
    site.user.types(0, "embermesh limits set guest --containers 2");
    let said = site.user.types(1, "embermesh deploy web --worker --run 'sleep 999' --instances 3");
    expect_words(&said, &["containers", "3"]);
}

#[test]
#[ignore = "needs Python"]
fn a_worker_takes_the_procfiles_line_and_the_variables_of_its_servers_file() {
    let site = Site::start(Plan::nodes(1));
    site.user.saves(
        "web/Procfile",
        "web: exec python3 server.py\nworker: echo as $ROLE; sleep 999\nrelease: echo migrated\n",
    );
    site.user.saves("web/embermesh-app.toml", "public = true\nready = '/'\ninstances = 4\n[env]\nROLE = 'shared'\n");
    let advice = ["release: migrated", "`worker` is not run: deploy the folder again with --name NAME --worker"];
    expect_words(&site.user.types(0, "embermesh deploy web"), &advice);
    site.user.types(0, "embermesh deploy web --name jobs --worker");
    site.await_log("jobs", "as shared");
    site.await_workers(1);
    for (code, option, advice) in
        [(2, "--port 80", "--port none"), (1, "--min-warm 1", "--min-warm 0"), (2, "--tcp", "--tcp=no")]
    {
        expect_words(&site.user.types(code, &format!("{JOBS} {option}")), &[advice]);
    }
}
