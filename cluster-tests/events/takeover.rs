//! A schedule whose nodes go.

use std::fs;

use embermesh_core::schedule::{Fate, tick_ms};
use embermesh_types::event_api::ScheduleView;
use serde_json::Value;

use super::{count, shown};
use crate::support::user::User;
use crate::support::{Mesh, Plan, distinct, expect_words, until};

/// A mesh in which n1 fires the schedule `beat` every second.
fn beating(nodes: usize) -> (Mesh, ScheduleView) {
    let mesh = Plan::nodes(nodes).set("EMBERMESH_JOURNAL_TAKEOVER_AFTER", "3s").start();
    mesh[1].create_builtin("note", "note", 4);
    let notes = mesh.place.file("notes");
    User::of(&mesh).types(
        0,
        &format!("embermesh schedule create beat note --every 1s --overlap run -p ms=600 -p file={}", notes.display()),
    );
    let made = shown(&mesh[1], "beat", "a tick runs", |view| view.backup.is_some() && count(view, Fate::Success) > 0);
    (mesh, made)
}

fn number(node: &Option<String>) -> usize {
    node.as_ref().unwrap()[1..].parse().unwrap()
}

/// Waits for two more successes, of which the second was taken on after `before`.
fn goes_on(mesh: &Mesh, at: usize, before: &ScheduleView) -> ScheduleView {
    shown(&mesh[at], "beat", "it fires again", |view| {
        view.state == "active" && count(view, Fate::Success) > count(before, Fate::Success) + 1
    })
}

fn each_tick_ran_once_or_is_shown(mesh: &Mesh, at: usize, made: &ScheduleView) {
    assert!(mesh[at].cli(&["schedule", "pause", "beat"]).status.success());
    let end = shown(&mesh[at], "beat", "no tick runs", |view| view.state == "paused" && view.running.is_empty());
    let notes = fs::read_to_string(mesh.place.file("notes")).unwrap();
    let begun =
        notes.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).filter(|note| note["event"] == "begin");
    let ran = Vec::from_iter(begun.map(|note| tick_ms(note["activation_id"].as_str().unwrap()).unwrap()));
    assert_eq!(distinct(&ran), ran.len(), "a tick ran twice: {ran:?}");
    for tick in ((made.since_ms + 1).next_multiple_of(1_000)..*ran.iter().max().unwrap()).step_by(1_000) {
        assert!(ran.contains(&tick) || end.shows_miss(tick), "{tick} is missing in silence: {end:?}");
    }
}

#[test]
fn five_agents_lose_the_firing_node_again_and_again_and_no_tick_runs_twice_or_is_missing_in_silence() {
    let (mut mesh, made) = beating(5);
    for round in 0..4 {
        let paired = shown(&mesh[1], "beat", "it has a backup", |view| view.backup.is_some());
        goes_on(&mesh, 1, &paired);
        let before =
            shown(&mesh[1], "beat", "a tick is under way", |view| view.backup.is_some() && !view.running.is_empty());
        let (firing, backup) = (number(&before.node), number(&before.backup));
        mesh.agent(firing).kill();
        // Once the node comes back in time to dispute with its backup.
        if round != 1 {
            shown(&mesh[backup], "beat", "another node takes over", |view| {
                view.node.is_some() && view.node != before.node
            });
        }
        mesh.agent(firing).restart();
        mesh.await_all_live();
    }
    goes_on(&mesh, 1, &shown(&mesh[1], "beat", "it is active", |view| view.state == "active"));
    each_tick_ran_once_or_is_shown(&mesh, 1, &made);
}

#[test]
fn doctor_right_after_a_restart_takes_no_schedule_for_stopped() {
    let (mesh, made) = beating(3);
    let backup = number(&made.backup);
    mesh[backup].restart_in_place();
    let said = String::from_utf8(mesh[backup].cli(&["doctor"]).stdout).unwrap();
    assert!(said.contains("is ready") && !said.contains("/guest/beat"), "{said}");
}

#[test]
fn leave_hands_a_schedule_over_and_of_two_nodes_one_that_loses_its_backup_stops_until_it_is_moved() {
    let (mut mesh, made) = beating(3);
    mesh[1].cli(&["leave"]);
    mesh.agent(1).expect_clean_end();
    let handed = shown(&mesh[2], "beat", "the other two have it", |view| view.backup.is_some());
    let handed = goes_on(&mesh, 2, &handed);
    let (firing, backup, user) = (number(&handed.node), 5 - number(&handed.node), User::of(&mesh));
    let types = |code, line: &str| user.types(code, &format!("embermesh --api $n{firing} {line}"));
    expect_words(&types(4, "schedule move beat"), &["fires this schedule"]);

    mesh.agent(backup).kill();
    until("its backup counts as dead", || mesh.sees(firing, mesh[backup].id(), "dead"));
    let stopped = shown(&mesh[firing], "beat", "it stops", |view| view.state == "stopped");
    expect_words(&types(0, "schedule list"), &["stopped"]);
    expect_words(&types(1, "doctor"), &["1 stopped, such as /guest/beat", "embermesh schedule move"]);
    expect_words(&types(0, "schedule move --all"), &["moved schedule guest/beat"]);
    goes_on(&mesh, firing, &stopped);
    each_tick_ran_once_or_is_shown(&mesh, firing, &made);
}
