//! A long tick whose schedule changes its node.

use std::time::{Duration, Instant};

use embermesh_core::schedule::Fate;
use embermesh_types::event_api::ScheduleView;
use nix::sys::signal::Signal;
use serde_json::json;

use super::{count, records, shown};
use crate::support::api::annotation;
use crate::support::faults::{cut, heal};
use crate::support::user::User;
use crate::support::{Gate, Mesh, Plan, expect_words, until};

/// n1 has fired `target` once, and `job` runs at `owner` until the gate opens. Returns the tick's id too.
fn with_long_tick(owner: usize, target: &str, options: &str) -> (Mesh, Gate, String) {
    with_deadline(3, "300ms", owner, target, options)
}

fn with_deadline(
    nodes: usize,
    drain_deadline: &str,
    owner: usize,
    target: &str,
    options: &str,
) -> (Mesh, Gate, String) {
    let plan = Plan::nodes(nodes).set("EMBERMESH_JOURNAL_TAKEOVER_AFTER", "2s").arg("--enable-fault-injection");
    let mesh = plan.set("EMBERMESH_PROTOCOL_DRAIN_DEADLINE", drain_deadline).start();
    let (user, gate) = (User::of(&mesh), Gate::of(&mesh, "job", json!({"limits": {"timeout": 300_000}})));
    gate.shut();
    user.types(
        0,
        &format!(
            "set -e; for line in 'action create alert builtin:echo' 'action update job --require node=n{owner} {options}' \
             'action create chain --sequence job' 'schedule create s {target} --every 1s'; do embermesh $line; done"
        ),
    );
    until("the tick runs", || mesh[owner].status()["running"] == 1);
    let mut view =
        shown(&mesh[1], "s", "ticks overlap", |view| view.backup.is_some() && count(view, Fate::Overlap) > 0);
    (mesh, gate, view.running.remove(0))
}

fn at_heir(mesh: &Mesh, what: &str, holds: impl Fn(&ScheduleView) -> bool) -> ScheduleView {
    shown(&mesh[2], "s", what, |view| view.node.as_ref().is_some_and(|node| node != "n1") && holds(view))
}

/// How often the handler has run for the tick, once no node owes anything.
fn alerts(mesh: &Mesh, tick: &str) -> usize {
    User::of(mesh).types(0, "embermesh --api $n2 schedule pause s");
    until("nothing is owed", || (1..=3).all(|node| mesh[node].status()["owed"] == 0));
    records(&mesh[1], "alert", 1).iter().filter(|record| record["response"].to_string().contains(tick)).count()
}

fn backup_of(mesh: &Mesh, node: usize) -> usize {
    let name = format!("n{node}");
    let view =
        shown(&mesh[node], "s", "it has a backup", |view| view.node == Some(name.clone()) && view.backup.is_some());
    view.backup.unwrap()[1..].parse().unwrap()
}

#[test]
fn no_tick_begins_while_that_of_a_killed_node_runs_at_a_live_owner() {
    for target in ["job", "chain"] {
        let (mut mesh, gate, tick) = with_long_tick(3, target, "");
        mesh.agent(1).kill();
        until("it counts as dead", || mesh.sees(2, "n1", "dead") && mesh.sees(3, "n1", "dead"));
        let before = count(&at_heir(&mesh, "a peer has it", |_| true), Fate::Overlap);
        let view = at_heir(&mesh, "ticks are skipped", |view| count(view, Fate::Overlap) > before + 8);
        assert_eq!((view.running, &mesh[3].status()["running"]), (vec![tick], &json!(1)));
        gate.open();
        at_heir(&mesh, "it goes on", |view| count(view, Fate::Success) > 0);
    }
}

#[test]
fn a_lost_tick_reaches_its_handler_once_although_its_node_returns() {
    let (mut mesh, gate, tick) = with_long_tick(1, "job", "--on-failure alert");
    mesh.agent(1).kill();
    until("the handler is called", || json!(records(&mesh[2], "alert", 1)).to_string().contains(&tick));
    gate.open();
    mesh.rejoin(1);
    assert_eq!(annotation(&mesh[1].record(&tick), "indeterminate"), true);
    assert_eq!(alerts(&mesh, &tick), 1);
}

#[test]
fn a_lost_tick_of_an_idempotent_action_is_retried_by_the_heir_and_not_by_its_returning_node() {
    let (mut mesh, gate, tick) = with_long_tick(1, "job", "-a idempotent true --retries 1 --retry-backoff 100ms");
    User::of(&mesh).types(0, "embermesh action update job --require node=n3");
    mesh.agent(1).kill();
    until("the retry runs", || mesh[3].status()["running"] == 1);
    mesh.rejoin(1);
    expect_words(&mesh[1].record(&tick).to_string(), &["has followed this tick up"]);
    gate.open();
    let view = at_heir(&mesh, "the retry succeeds", |view| count(view, Fate::Success) > 0);
    assert_eq!(count(&view, Fate::Indeterminate), 0);
}

#[test]
fn a_node_that_returns_does_not_run_its_tick_again_beside_that_of_its_heir() {
    let (mut mesh, _gate, tick) = with_long_tick(1, "job", "-a idempotent true");
    User::of(&mesh).types(0, "embermesh action update job --require node=n3");
    mesh.agent(1).stop();
    until("the next tick runs", || mesh[3].status()["running"] == 1);
    mesh.rejoin(1);
    expect_words(&mesh[1].record(&tick).to_string(), &["another one was due"]);
}

#[test]
fn a_node_that_is_cut_off_ends_its_tick_before_the_heir_begins_the_next_and_calls_the_handler() {
    let (mesh, gate, tick) = with_long_tick(1, "job", "--on-failure alert");
    ["n2", "n3"].into_iter().for_each(|peer| cut(&mesh[1], peer, true, true));
    at_heir(&mesh, "the heir gives the tick up", |view| count(view, Fate::Indeterminate) > 0);
    assert_eq!(mesh[1].status()["running"], 0);
    expect_words(&mesh[1].record(&tick).to_string(), &["another one was due", "indeterminate"]);
    gate.open();
    heal(&mesh);
    mesh.await_all_live();
    assert_eq!(alerts(&mesh, &tick), 1);
}

#[test]
fn a_tick_that_succeeds_while_its_node_stops_does_not_count_as_lost() {
    let (mut mesh, gate, tick) = with_deadline(3, "60s", 3, "job", "");
    mesh[1].signal(Signal::SIGTERM);
    at_heir(&mesh, "a peer has it", |view| view.running == [tick.clone()]);
    gate.open();
    mesh.agent(1).expect_clean_end();
    let view = at_heir(&mesh, "the tick has a fate", |view| !view.running.contains(&tick));
    assert_eq!(count(&view, Fate::Indeterminate), 0, "{view:?}");
}

#[test]
fn a_tick_that_yields_reaches_its_handler_although_no_heir_ever_comes() {
    let (mut mesh, _gate, tick) = with_deadline(2, "300ms", 1, "job", "--on-failure alert");
    mesh.agent(2).kill();
    until("the tick yields", || mesh[1].status()["running"] == 0);
    expect_words(&json!(records(&mesh[1], "alert", 1)).to_string(), &[&tick, "another one was due"]);
}

#[test]
fn an_heir_that_returns_drops_its_retry_of_a_tick_that_a_second_heir_has_followed_up() {
    let (mut mesh, _gate, tick) =
        with_deadline(4, "300ms", 1, "job", "-a idempotent true --retries 1 --retry-backoff 100ms");
    let (user, mut chain) = (User::of(&mesh), vec![1]);
    let mut retries = Vec::new();
    for _ in 0..2 {
        let (node, heir) = (chain[chain.len() - 1], backup_of(&mesh, chain[chain.len() - 1]));
        user.types(0, &format!("embermesh --api $n{heir} action update job --require node=n{heir}"));
        mesh.agent(node).kill();
        until("the heir retries the tick", || mesh[heir].status()["running"] == 1);
        until("the other counts as dead", || mesh.sees(heir, &format!("n{node}"), "dead"));
        retries.push(annotation(&records(&mesh[heir], "job", 1)[0], "retry").clone());
        chain.push(heir);
    }
    assert_ne!(retries[0], retries[1]);
    mesh.agent(chain[1]).settings.join = vec![mesh[chain[2]].mesh_addr()];
    mesh.agent(chain[1]).restart();
    let retry = mesh[chain[1]].record(retries[0].as_str().unwrap());
    expect_words(&retry.to_string(), &["has followed this tick up"]);
    let view = shown(&mesh[chain[2]], "s", "the tick is open", |_| true);
    assert_eq!((view.running, &mesh[chain[2]].status()["running"]), (vec![tick], &json!(1)));
}

#[test]
fn a_tick_outlasts_a_silent_bystander_and_the_stop_of_all_its_peers() {
    let (mut mesh, gate, tick) = with_deadline(4, "120s", 1, "job", "");
    let heir = backup_of(&mesh, 1);
    mesh[1].signal(Signal::SIGTERM);
    let others = [heir, backup_of(&mesh, heir)];
    let bystander = (2..=4).find(|node| !others.contains(node)).unwrap();
    mesh[bystander].signal(Signal::SIGSTOP);
    let before = count(&shown(&mesh[heir], "s", "it is shown", |_| true), Fate::Overlap);
    shown(&mesh[heir], "s", "ticks are skipped", |view| count(view, Fate::Overlap) > before + 5);
    mesh[bystander].signal(Signal::SIGCONT);
    until("it is back", || mesh.sees(1, &format!("n{bystander}"), "live"));
    (2..=4).for_each(|node| mesh.agent(node).stop());
    let alone = Instant::now();
    until("it has been alone for twice its patience", || {
        assert_eq!(mesh[1].status()["running"], 1);
        alone.elapsed() > Duration::from_secs(4)
    });
    gate.open();
    mesh.agent(1).expect_clean_end();
    mesh.agent(1).restart();
    assert_eq!(mesh[1].record(&tick)["response"]["success"], true);
}
