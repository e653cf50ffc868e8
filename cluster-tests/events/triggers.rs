//! Triggers, rules and alarms, as OpenWhisk's clients use them.

use embermesh_host::clock::wall_ms;
use serde_json::{Value, json};

use super::{OWN, records};
use crate::support::api::{annotation, text};
use crate::support::user::User;
use crate::support::{Api, Mesh, Plan, expect_words, until};

/// Fires `t`, and returns the lines of its record.
fn fire(api: &Api, payload: &Value) -> Vec<Value> {
    let record = api.record(&text(&api.post(&format!("{OWN}/triggers/t"), payload).expect(202), "activationId"));
    assert_eq!((&record["name"], &record["response"]["result"]), (&json!("t"), payload));
    record["logs"]
        .as_array()
        .unwrap()
        .iter()
        .map(|line| serde_json::from_str(line.as_str().unwrap()).unwrap())
        .collect()
}

#[test]
fn a_fire_runs_the_active_rules_within_its_limit_and_a_trigger_that_is_made_again_has_none() {
    let mesh = Mesh::of(2);
    let user = User::of(&mesh);
    expect_words(&user.types(1, "embermesh rule create a t gone"), &["trigger /guest/t does not exist"]);
    user.types(
        0,
        "set -e; for line in 'trigger create t -p x=1 -p y=1' 'action create gone builtin:echo' 'rule create a t /whisk.system/utils/echo' \
         'rule create b t gone' 'rule create c t gone' 'rule disable c' 'action delete gone'; do embermesh $line; done",
    );
    user.types(4, "embermesh action create t builtin:echo");
    until("n2 has all changes", || mesh[2].get(&format!("{OWN}/actions/gone")).status == 404);
    let lines = fire(&mesh[2], &json!({"y": 2}));
    assert_eq!(Vec::from_iter(lines.iter().map(|line| line["statusCode"].clone())), [0, 1, 1]);
    assert_eq!(lines[2]["error"], "Rule 'guest/c' is inactive, action 'guest/gone' was not activated.");
    let got = &mesh[1].record(&text(&lines[0], "activationId"))["response"]["result"];
    assert!(got["x"] == 1 && got["y"] == 2 && got["__ow_headers"]["host"].is_string(), "{got}");

    user.types(0, "embermesh trigger delete t");
    expect_words(&user.types(3, "embermesh rule enable a"), &["Only rules with existing triggers"]);
    user.types(0, "embermesh trigger create t && embermesh limits set guest --fires-per-minute 2");
    until("a fire finds no rule", || mesh[1].post(&format!("{OWN}/triggers/t"), &json!({})).status == 204);
    user.types(0, "embermesh rule enable a");
    fire(&mesh[2], &json!({}));
    expect_words(
        &mesh[1].post(&format!("{OWN}/triggers/t"), &json!({})).refusal(429),
        &["allowed: 2", "`fires_per_minute` of namespace `guest`"],
    );
}

#[test]
fn after_a_crash_each_rule_of_an_answered_fire_has_one_outcome() {
    let mut mesh = Plan::nodes(1).memory("256MiB").start();
    mesh[1].create_builtin("slow", "sleep", 1);
    User::of(&mesh)
        .types(0, "embermesh trigger create t && for it in a b c; do embermesh rule create $it t slow; done");
    let lines = fire(&mesh[1], &json!({"ms": 500}));
    mesh.agent(1).kill_and_restart();
    let ends = Vec::from_iter(lines.iter().map(|line| mesh[1].record(&text(line, "activationId"))));
    let failed = Vec::from_iter(ends.iter().filter(|record| record["response"]["success"] == false));
    assert!(failed.len() < 3 && failed.iter().all(|record| annotation(record, "indeterminate") == true), "{failed:?}");
    assert_eq!((records(&mesh[1], "slow", 3).len(), records(&mesh[1], "t", 1).len()), (3, 1));
}

#[test]
fn alarms_are_created_read_updated_and_deleted_through_their_feeds() {
    let mesh = Mesh::of(1);
    User::of(&mesh).types(0, "embermesh package bind /whisk.system/alarms clock && embermesh trigger create t && embermesh rule create r t /whisk.system/utils/echo");
    assert_eq!(mesh[1].get(&format!("{OWN}/packages/clock")).expect(200)["feeds"].as_array().unwrap().len(), 3);
    let feed = |name: &str, event: &str, mut params: Value, status| {
        (params["lifecycleEvent"], params["triggerName"]) = (event.into(), "/_/t".into());
        mesh[1].post(&format!("{OWN}/actions/clock/{name}?blocking=true&result=true"), &params).expect(status)
    };
    assert_eq!(
        feed("alarm", "CREATE", json!({"cron": "@daily"}), 502)["error"]["error"],
        "cron pattern '@daily' is not valid"
    );
    feed("alarm", "CREATE", json!({"cron": "0 0 29 1 *", "trigger_payload": "hi"}), 200);
    feed("alarm", "UPDATE", json!({"cron": "* * * * * *"}), 200);
    assert_eq!(records(&mesh[1], "utils/echo", 1)[0]["response"]["result"], json!({"payload": "hi"}));
    let read = feed("alarm", "READ", json!({}), 200);
    assert!(read["config"]["cron"] == "* * * * * *" && read["status"]["active"] == true, "{read}");
    feed("alarm", "DELETE", json!({}), 200);
    assert_eq!(
        feed("alarm", "DELETE", json!({}), 502)["error"]["error"],
        "could not find trigger /guest/t in the database"
    );

    feed("once", "CREATE", json!({"date": wall_ms() + 5_000, "deleteAfterFire": "rules"}), 200);
    until("it has fired and cleaned up", || {
        mesh[1].get("/mesh/v1/entities").expect(200)["entities"].as_array().unwrap().len() == 1
    });
}
