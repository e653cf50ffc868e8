//! Cron lines, times, zones and numbers that other tools read differently.

use serde_json::{Value, json};

use super::{OWN, shown};
use crate::support::user::User;
use crate::support::{Mesh, Plan, expect_words};

const ECHO: &str = "/whisk.system/utils/echo";

/// What a command that succeeds prints to stderr.
fn remarks(user: &User, line: &str) -> String {
    user.types(0, &format!("{line} 2>&1 > /dev/null"))
}

fn next(mesh: &Mesh, name: &str) -> String {
    shown(&mesh[1], name, "it has a next tick", |view| !view.next.is_empty()).next.remove(0)
}

#[test]
fn a_doubtful_timing_is_accepted_with_a_warning_that_names_both_readings_and_an_ordinary_one_with_none() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    let create = |zone: &str, options: &str| {
        let said = remarks(&user, &format!("TZ={zone} embermesh schedule create s {ECHO} {options}"));
        user.types(0, "embermesh schedule delete s");
        said
    };
    for (zone, options, ours, other) in [
        ("UTC", "--cron '0 9 */1 * MON'", "`0 9 * * *`", "`0 9 */1 * +MON`"),
        ("UTC", "--cron '0 0 9 ? * 2'", "`0 0 9 ? * TUE`", "`0 0 9 ? * MON`"),
        ("UTC", "--cron @daily --timezone Etc/GMT+2", "UTC-02:00", "UTC+02:00"),
        ("UTC", "--at '2090-10-29T02:30[Europe/Berlin]'", "T02:30:00+02:00", "T02:30:00+01:00"),
        ("Asia/Tokyo", "--cron @daily", "`--timezone UTC`", "`--timezone Asia/Tokyo`"),
    ] {
        let said = create(zone, options);
        expect_words(&said, &["warning: ", ours, other]);
        assert_eq!(said.lines().count(), 1, "{said}");
    }
    for options in ["--cron '0 9 * * MON'", "--cron '0 9 */1 * +MON'", "--every 1d", "--at '2090-01-31 09:00'"] {
        assert_eq!(create("UTC", options), "", "{options}");
    }
    let refused = user.types(1, &format!("embermesh schedule create s {ECHO} --cron @daily --timezone GMT+2"));
    assert!(refused.contains("Etc/GMT-2") && !refused.contains("Etc/GMT+2"), "{refused}");
}

#[test]
fn a_zone_in_brackets_counts_in_a_new_time_while_a_stored_schedule_keeps_its_time() {
    let mesh = Mesh::of(1);
    let (user, at) = (User::of(&mesh), "2090-01-31T09:00[Europe/Berlin]");
    assert_eq!(remarks(&user, &format!("embermesh schedule create new {ECHO} --at '{at}'")), "");
    assert_eq!(next(&mesh, "new"), "2090-01-31T08:00:00+00:00");

    // An import stores the text as it is.
    let old = json!({"target": ECHO, "timing": {"at": at}});
    mesh[1].put("/mesh/v1/namespaces/_/schedules/old?check=false", &old).expect(200);
    for line in ["get old", "update old --overlap queue --stop 2091-01-01"] {
        expect_words(&remarks(&user, &format!("embermesh schedule {line}")), &["`2090-01-31T09:00:00+01:00`"]);
        assert_eq!(next(&mesh, "old"), "2090-01-31T09:00:00+00:00");
    }
}

#[test]
fn a_new_time_whose_zone_is_unknown_or_contradicts_its_offset_is_refused_while_a_stored_one_stays() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    for (at, words) in
        [("2090-07-01T09:00[Asia/Tokio]", "no known zone"), ("2090-07-01T09:00+01:00[Europe/Berlin]", "then is +02")]
    {
        expect_words(&user.types(1, &format!("embermesh schedule create s {ECHO} --at '{at}'")), &[at, words]);
        let old = json!({"target": ECHO, "timing": {"at": at}});
        mesh[1].put("/mesh/v1/namespaces/_/schedules/s?check=false", &old).expect(200);
        user.types(0, "embermesh schedule update s --stop 2091-01-01 && embermesh schedule delete s");
    }
    user.types(0, &format!("embermesh schedule create s {ECHO} --at '2090-07-01T09:00+02:00[Europe/Berlin]'"));
}

#[test]
fn an_alarm_answers_with_its_warnings_and_follows_a_zone_in_brackets() {
    let mesh = Mesh::of(1);
    User::of(&mesh).types(0, "embermesh package bind /whisk.system/alarms clock && embermesh trigger create t");
    let create = |feed: &str, mut params: Value, status| {
        (params["lifecycleEvent"], params["triggerName"]) = ("CREATE".into(), "/_/t".into());
        mesh[1].post(&format!("{OWN}/actions/clock/{feed}?blocking=true&result=true"), &params).expect(status)
    };
    let doubtful = json!({"cron": "0 9 */1 1 MON", "timezone": "Asia/Tokyo", "startDate": "2090-01-01T09:00"});
    let warnings = create("alarm", doubtful, 200)["warnings"].to_string();
    expect_words(&warnings, &["`0 9 */1 FEB MON`", "`0 9 */1 JAN MON`", "`0 9 */1 1 +MON`", "T09:00:00+09:00`"]);
    assert_eq!(create("alarm", json!({"cron": "0 9 */1 JAN +MON"}), 200), json!({"status": "success"}));

    create("once", json!({"date": "2090-01-31T09:00[Asia/Tokyo]"}), 200);
    assert_eq!(next(&mesh, "t@alarm"), "2090-01-31T00:00:00+00:00");
    expect_words(&create("once", json!({"date": 4_000_000_000u64}), 502).to_string(), &["write 4000000000000"]);
}

#[test]
fn a_doubtful_number_is_warned_of_in_an_option_a_parameter_a_variable_and_a_file() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("settings.toml");
    std::fs::write(&file, "[node]\nlabels = \"4GB\"\n[limits]\nmemory_min_mb = \"128M\"\ncode_max = \"48MiB\"\n")
        .unwrap();
    let plan = Plan::nodes(1).set("EMBERMESH_CONFIG", file.to_str().unwrap());
    let mesh = plan.set("EMBERMESH_STORE_BUNDLES_MAX", "20GB").start();
    let log = mesh[1].log();
    expect_words(&log, &["settings.toml:4: limits.memory_min_mb `128M`", "`128MiB`", "`20000000000B`", "`20GiB`"]);
    assert_eq!(log.matches("is read as").count(), 2, "{log}");

    let user = User::of(&mesh);
    let said = remarks(&user, "embermesh action create f builtin:echo --timeout 300 -p version 1.10");
    expect_words(&said, &["`300ms`", "`300s`", "`1.1`", "`'\"1.10\"'`"]);
    assert_eq!(remarks(&user, "embermesh action update f --timeout 300s --memory 128MB -p version '\"1.10\"'"), "");
}
