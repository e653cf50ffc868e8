//! Ticks that meet a limit.

use embermesh_core::schedule::Fate;
use serde_json::json;

use super::{count, records, shown};
use crate::support::api::{action_path, annotation};
use crate::support::user::User;
use crate::support::{Gate, Mesh, until};

/// A call holds the namespace at its limit until the gate opens. `job` has these options.
fn at_its_limit(options: &str) -> (Mesh, User, Gate) {
    let mesh = Mesh::of(1);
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
