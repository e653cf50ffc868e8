//! The commands of schedules.

use embermesh_core::schedule::Fate;
use embermesh_host::clock::wall_ms;

use super::{count, records, shown};
use crate::support::user::User;
use crate::support::{Mesh, expect_words, until};

#[test]
fn a_schedule_is_made_changed_paused_run_and_deleted_at_any_node() {
    let mesh = Mesh::of(2);
    let user = User::of(&mesh);
    user.types(0, "embermesh action create report --sequence /whisk.system/utils/echo");
    let create = "embermesh schedule create report report";
    for (code, options, words) in [
        (1, "--cron '30 25 * * *'", "`25` as its hour"),
        (1, "--cron @daily --timezone Europe/Berlim", "such as Europe/Berlin"),
        (1, "--at 2020-01-01", "would never fire"),
        (2, "", "--every"),
    ] {
        expect_words(&user.types(code, &format!("{create} {options}")), &[words]);
    }
    let made = user.types(0, &format!("{create} --cron '30 2 29 2 *' --timezone Asia/Tokyo -p kind=leap"));
    assert_eq!(made.matches("-02-29T02:30:00+09:00").count(), 3, "{made}");
    user.types(4, &format!("{create} --every 1h"));
    user.types(0, "embermesh --api $n2 schedule run report");
    assert_eq!(records(&mesh[1], "report", 1)[0]["response"]["result"]["kind"], "leap");

    user.types(0, "embermesh --api $n2 schedule update report --every 1s");
    let last = shown(&mesh[2], "report", "a tick succeeds", |view| view.last.is_some()).last.unwrap();
    assert_eq!(mesh[2].record(&last.activation_id)["response"]["result"]["__tick"], last.at);
    expect_words(&user.types(0, "embermesh schedule list"), &["guest/report", "every 1s in Asia/Tokyo", "success"]);
    user.types(0, "embermesh --api $n2 schedule pause report");
    let paused = shown(&mesh[1], "report", "it rests", |view| view.state == "paused" && view.running.is_empty());
    until("two ticks have passed", || wall_ms() > paused.since_ms + 2_500);
    assert_eq!(
        count(&shown(&mesh[1], "report", "it is there", |_| true), Fate::Success),
        count(&paused, Fate::Success)
    );

    user.types(0, "embermesh action delete report && embermesh schedule resume report");
    shown(&mesh[2], "report", "ticks are refused", |view| count(view, Fate::Refused) > 0);
    expect_words(&user.types(0, "embermesh schedule get report"), &["refused: ", "no action `guest/report`"]);
    user.types(0, "embermesh --api $n2 schedule delete report");
    user.types(3, "embermesh schedule pause report");
    until("its cursor is gone", || {
        String::from_utf8_lossy(&mesh[1].get("/metrics").body).contains("embermesh_schedules_here 0")
    });
}

#[test]
fn a_single_node_that_was_killed_catches_up_as_each_schedule_says() {
    let mut mesh = Mesh::of(1);
    let create = "embermesh schedule create $it /whisk.system/utils/date --every 1s --overlap queue --catch-up 100";
    User::of(&mesh).types(0, &format!("for it in all latest; do {create} --missed $it; done"));
    mesh.agent(1).kill();
    let killed_ms = wall_ms();
    until("three ticks have passed", || wall_ms() > killed_ms + 3_000);
    mesh.agent(1).restart();
    shown(&mesh[1], "latest", "it skips two", |view| count(view, Fate::Late) >= 2 && count(view, Fate::Success) > 0);
    assert_eq!(count(&shown(&mesh[1], "all", "it catches up", |view| count(view, Fate::Success) > 3), Fate::Late), 0);
}

#[test]
fn a_backup_restores_triggers_rules_and_schedules_but_shares_no_package_of_an_earlier_version() {
    let (old, new) = (Mesh::of(1), Mesh::of(1));
    let user = User::of(&old);
    let backup = user.types(
        0,
        "set -e; for line in 'package create p --shared yes' 'action create p/a builtin:echo' 'trigger create t -p a=1' \
         'rule create on t p/a' 'rule create off t /whisk.system/utils/echo' 'rule disable off' \
         'schedule create s t --every 1h --missed all -p b=2' 'schedule pause s'; do embermesh $line > /dev/null; done; embermesh export",
    );
    let user = User::of(&new);
    user.saves("earlier", &backup.replace("\"shared\":true,", ""));
    expect_words(&user.types(0, "embermesh import earlier"), &["imported 6,"]);
    user.saves("backup", &backup);
    expect_words(&user.types(0, "embermesh import backup --overwrite"), &["imported 1, unchanged 5,"]);
    expect_words(&user.types(0, "embermesh import backup"), &["unchanged 6,"]);
    expect_words(&user.types(0, "embermesh trigger get t"), &["guest/p/a (active)", "utils/echo (inactive)"]);
    user.types(0, "embermesh schedule run s");
    records(&new[1], "p/a", 1);
}
