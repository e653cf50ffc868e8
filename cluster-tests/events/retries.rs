//! Failed runs that nobody waits for.

use serde_json::json;

use super::records;
use crate::support::api::annotation;
use crate::support::user::User;
use crate::support::{Mesh, expect_words, until};

fn failing(backoff: &str) -> (Mesh, User) {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    let made = user.types(
        0,
        &format!("embermesh action create flaky builtin:fail --retries 2 --retry-backoff {backoff} --on-failure alert"),
    );
    expect_words(&made, &["no action `alert`"]);
    user.types(0, "embermesh action create alert --sequence /whisk.system/utils/echo");
    (mesh, user)
}

#[test]
fn a_failed_run_is_retried_with_backoff_and_then_handed_to_another_action_unless_its_caller_waited() {
    let (mesh, user) = failing("300ms");
    assert!(mesh[1].invoke("flaky", &json!({})).annotation("retry").is_null());
    user.types(0, "embermesh invoke flaky --async -p order=7");
    let (alerts, runs) = (records(&mesh[1], "alert", 1), records(&mesh[1], "flaky", 4));
    let news = &alerts[0]["response"]["result"];
    assert!(
        news["attempts"] == 3 && news["params"]["order"] == 7 && news["result"] == runs[3]["response"]["result"],
        "{news}"
    );
    assert_eq!((runs.len(), annotation(&runs[3], "onFailure")), (4, alerts[0]["activationId"].clone()));
    for (run, least_ms) in [(1, 300), (2, 600)] {
        assert_eq!(annotation(&runs[run], "retry"), runs[run + 1]["activationId"]);
        assert!(runs[run + 1]["start"].as_u64().unwrap() - runs[run]["start"].as_u64().unwrap() >= least_ms);
    }
}

#[test]
fn a_waiting_retry_outlives_a_kill_and_a_stop_and_a_drain_finishes_it_at_once() {
    let (mut mesh, user) = failing("10m");
    user.types(0, "embermesh invoke flaky --async");
    records(&mesh[1], "flaky", 1);
    mesh.agent(1).kill_and_restart();
    mesh.agent(1).stop();
    mesh.agent(1).restart();
    assert_eq!((records(&mesh[1], "flaky", 1).len(), &mesh[1].status()["owed"]), (1, &json!(1)));
    User::of(&mesh).types(0, "embermesh drain");
    assert_eq!((records(&mesh[1], "alert", 1).len(), records(&mesh[1], "flaky", 3).len()), (1, 3));
}

#[test]
fn a_retry_does_not_take_a_shared_packages_parameters_to_where_its_binding_leads_later() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.types(0, "set -e; for line in 'package create /bank/p --shared yes -p pin=1' 'package create mine' 'action create mine/a builtin:echo' \
         'action create /bank/p/a builtin:fail --retries 1 --retry-backoff 10m' 'package bind /bank/p b' 'invoke b/a --async'; do embermesh $line; done");
    let retry = annotation(&records(&mesh[1], "b/a", 1)[0], "retry");
    user.types(0, "embermesh package delete b && embermesh package bind mine b && embermesh drain");
    assert_eq!(annotation(&mesh[1].record(retry.as_str().unwrap()), "path"), "bank/p/a");
}

#[test]
fn a_waiting_retry_reaches_no_action_that_is_private_by_now_or_behind_a_new_binding() {
    for restarts in [false, true] {
        let mut mesh = Mesh::of(1);
        let user = User::of(&mesh);
        user.types(
            0,
            "set -e; for p in mine /bank/p /bank/q; do embermesh package create $p --shared yes; \
             embermesh action create $p/a builtin:fail --retries 1 --retry-backoff 10m; done; \
             embermesh package bind /bank/q b; for p in mine b; do embermesh invoke $p/a --async; done",
        );
        let retries = ["mine/a", "b/a"].map(|name| annotation(&records(&mesh[1], name, 1)[0], "retry"));
        user.types(
            0,
            "set -e; for line in 'action delete mine/a' 'package delete mine' 'package bind /bank/p mine' \
             'package update /bank/q --shared no'; do embermesh $line; done",
        );
        if restarts {
            mesh.agent(1).kill_and_restart();
        }
        User::of(&mesh).types(0, "embermesh drain");
        for retry in retries {
            assert_eq!(mesh[1].record(retry.as_str().unwrap())["response"]["status"], "whisk internal error");
        }
    }
}

#[test]
fn an_interrupted_run_reaches_the_handler_of_its_own_action_whatever_was_unshared_or_bound_meanwhile() {
    let mut mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.types(
        0,
        "set -e; embermesh action create /bank/alert builtin:echo; for p in mine /bank/p /bank/q; do \
         embermesh package create $p --shared yes; embermesh action create $p/a builtin:sleep --timeout 5m --on-failure alert; done; \
         embermesh package bind /bank/q b",
    );
    let ids =
        ["mine", "b"].map(|it| user.types(0, &format!("embermesh invoke {it}/a -p ms=200000 --async 2> /dev/null")));
    until("both run", || mesh[1].status()["running"] == 2);
    user.types(
        0,
        "set -e; for line in 'action delete mine/a' 'package delete mine' 'package bind /bank/p mine' \
         'package update /bank/q --shared no'; do embermesh $line; done",
    );
    mesh.agent(1).kill_and_restart();
    let [own, borrowed] = ids.map(|id| mesh[1].record(id.trim()));
    assert!(annotation(&own, "path") == "guest/mine/a" && annotation(&own, "onFailure").is_null(), "{own}");
    assert!(annotation(&borrowed, "onFailure").is_string(), "{borrowed}");
}
