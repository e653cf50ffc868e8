//! Ticks that meet a limit.

use embermesh_core::schedule::Fate;
use serde_json::json;

use super::{count, records, shown};
use crate::support::api::{action_path, annotation};
use crate::support::user::User;
use crate::support::{Gate, Mesh, Plan, until};

/// A call holds the namespace at its limit until the gate opens. `job` has these options.
fn at_its_limit(options: &str) -> (Mesh, User, Gate) {
    at_its_limit_in(Mesh::of(1), options)
}

fn at_its_limit_in(mesh: Mesh, options: &str) -> (Mesh, User, Gate) {
    let (user, gate) = (User::of(&mesh), Gate::of(&mesh, "other", json!({})));
    user.types(
        0,
        &format!(
            "set -e; for line in 'action create alert builtin:echo' 'action create job builtin:echo {options}' \
             'trigger create t' 'rule create r t job' 'limits set guest --concurrent-invocations 1'; do embermesh $line; done"
        ),
    );
    gate.shut();
    until("the other call is accepted", || mesh[1].post(&action_path("other"), &json!({})).status == 202);
    (mesh, user, gate)
}

#[test]
fn a_refused_tick_is_retried_until_its_limit_admits_it() {
    for target in ["job", "t"] {
        let (mesh, user, gate) = at_its_limit("--retries 10 --retry-backoff 100ms");
        user.types(0, &format!("embermesh schedule create s {target} --every 1s"));
        let refused = records(&mesh[1], "job", 2);
        assert!(refused.iter().all(|record| annotation(record, "refused") == true), "{refused:?}");
        gate.open();
        let view = shown(&mesh[1], "s", "a tick succeeds", |view| count(view, Fate::Success) > 0);
        assert_eq!(count(&view, Fate::Refused) + count(&view, Fate::Failed), 0, "{view:?}");
    }
}

#[test]
fn the_handler_of_a_tick_that_stays_refused_runs_in_spite_of_the_limit() {
    let (mesh, user, _gate) = at_its_limit("--retries 1 --retry-backoff 100ms --on-failure alert");
    user.types(0, "embermesh schedule create s job --every 1s");
    let news = records(&mesh[1], "alert", 1).remove(0)["response"]["result"]["echo"].take();
    assert!(news["attempts"] == 2 && news["result"].to_string().contains("concurrent"), "{news}");
    shown(&mesh[1], "s", "the tick counts as refused", |view| count(view, Fate::Refused) > 0);
    user.types(0, "! embermesh schedule run s");
}

#[test]
fn a_refused_tick_is_not_lost_with_its_node_while_a_backup_has_its_retry() {
    let plan = Plan::nodes(3).set("EMBERMESH_JOURNAL_TAKEOVER_AFTER", "2s").set("EMBERMESH_JOURNAL_COPIES", "2");
    let (mut mesh, user, _gate) = at_its_limit_in(plan.start(), "--retries 1 --retry-backoff 10m --on-failure alert");
    user.types(0, "embermesh schedule create s job --every 1s");
    assert_eq!(annotation(&records(&mesh[1], "job", 1)[0], "refused"), true);
    let before = shown(&mesh[1], "s", "ticks overlap", |view| view.backup.is_some() && count(view, Fate::Overlap) > 0);
    mesh.agent(1).kill();
    let skipped = |view: &_| count(view, Fate::Overlap) > count(&before, Fate::Overlap) + 20;
    let view = shown(&mesh[2], "s", "the heir skips ticks", skipped);
    assert_eq!((count(&view, Fate::Indeterminate), &view.running), (0, &before.running));
}

#[test]
fn a_triggers_tick_whose_retry_waits_at_a_stop_is_no_success() {
    let (mut mesh, user, gate) = at_its_limit("--retries 1 --retry-backoff 10m");
    user.types(0, "embermesh schedule create s t --every 1s");
    shown(&mesh[1], "s", "ticks overlap", |view| count(view, Fate::Overlap) > 0);
    user.types(0, "embermesh schedule pause s; embermesh action update job builtin:fail");
    gate.open();
    mesh.agent(1).stop();
    mesh.agent(1).restart();
    let view = shown(&mesh[1], "s", "the tick has a fate", |view| view.running.is_empty());
    assert_eq!(count(&view, Fate::Success), 0, "{view:?}");
}
