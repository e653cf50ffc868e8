//! Agents that are killed: what becomes of their slots, runs, callers and processes.

use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::api::blocking;
use crate::support::{Mesh, Plan, at_once, healed, slack, soon, until, within};

#[test]
fn an_idempotent_run_that_is_lost_with_its_owner_is_made_again_elsewhere() {
    let mut mesh = Mesh::of(2);
    let exec = json!({"kind": "builtin:1", "main": "sleep"});
    mesh[1].create("again", &json!({"exec": exec, "annotations": [{"key": "idempotent", "value": true}]}));
    mesh[1].run("again", &json!({"ms": 0}));
    mesh.hears_of_container(2, 1);
    let api = *mesh[2];
    let caller = thread::spawn(move || api.invoke("again", &json!({"ms": 8000})));
    until("it runs at the first node", || mesh[1].containers()[0]["busy"] == 1);
    mesh.agent(1).kill();
    let ran = caller.join().unwrap();
    assert_eq!((ran.status, ran.node()), (200, "n2"), "{}", ran.record);
    assert_eq!(ran.annotation("indeterminate"), json!(null));
}

#[test]
fn a_killed_agent_whose_containers_may_not_wait_comes_back_on_its_folder_with_nothing_of_them() {
    let mut mesh = Plan::nodes(2).set("EMBERMESH_ENGINE_MAX_ABSENCE", "0s").start();
    mesh[1].create_builtin("back", "echo", 1);
    let before = mesh[1].run("back", &json!({}));
    mesh.agent(1).kill();
    mesh.rejoin(1);
    assert!(mesh[1].container_folders().is_empty(), "what the old one left is cleaned up");
    mesh.heals("a kill");
    let after = mesh[2].run("back", &json!({}));
    assert_ne!(after.container(), before.container());
    assert_eq!(mesh[1].run("back", &json!({})).result["echo"], json!({}));
}

#[test]
fn an_agent_that_was_stopped_for_longer_than_its_leases_takes_no_slot_of_others_and_serves_on() {
    const SLOTS: usize = 4;
    // One container fits, at `n1`: whoever runs, runs in it.
    let mesh = Plan::nodes(2).memory_of(1, "256MiB").memory_of(2, "128MiB").start();
    let limits = json!({"memory": 256, "concurrency": SLOTS});
    mesh[1].create("held", &json!({"exec": {"kind": "builtin:1", "main": "sleep"}, "limits": limits}));
    let first = mesh[1].run("held", &json!({"ms": 0}));
    mesh.hears_of_container(2, 1);
    until("it is stopped while it holds a lease", || {
        mesh[2].run("held", &json!({"ms": 0}));
        mesh[2].signal(Signal::SIGSTOP);
        let holds = !mesh[1].granted_leases().is_empty();
        if !holds {
            mesh[2].signal(Signal::SIGCONT);
        }
        holds
    });
    until("its leases have ended", || mesh[1].granted_leases().is_empty());
    let ran = thread::scope(|scope| {
        let others = scope.spawn(|| at_once(SLOTS, |_| mesh[1].run("held", &json!({"ms": 5_000}))));
        // On a machine that stands still they may be over when it is looked at.
        until("others use all slots", || mesh[1].containers()[0]["busy"] == SLOTS || others.is_finished());
        mesh[2].signal(Signal::SIGCONT);
        let own = scope.spawn(|| at_once(SLOTS, |_| mesh[2].run("held", &json!({"ms": 100}))));
        mesh.heals("a stop");
        [others.join().unwrap(), own.join().unwrap()].concat()
    });
    assert!(ran.iter().all(|ran| ran.container() == first.container()));
    // The container refuses one more, which would have failed.
    assert!(ran.iter().all(|ran| ran.number("peak") <= SLOTS as u64), "L0_runs_within_slots");
}

mod timed {
    use super::*;

    #[test]
    fn the_idle_slots_of_a_killed_holder_come_back_within_ttl_and_grace_and_that_of_its_run_once_that_has_ended() {
        const SLOTS: usize = 4;
        const LONG: Duration = Duration::from_secs(15);
        let (ttl, grace) = (Duration::from_secs(3), Duration::from_millis(200));
        // One container fits, at `n1`: whoever runs, runs in it.
        let mut mesh =
            Plan::nodes(2).set("EMBERMESH_PROTOCOL_TTL", "3s").memory_of(1, "256MiB").memory_of(2, "128MiB").start();
        let limits = json!({"memory": 256, "concurrency": SLOTS});
        mesh[1].create("scarce", &json!({"exec": {"kind": "builtin:1", "main": "sleep"}, "limits": limits}));
        let first = mesh[1].run("scarce", &json!({"ms": 0}));
        mesh.hears_of_container(2, 1);
        let began = Instant::now();
        let long = json!({"ms": LONG.as_millis() as u64}).to_string();
        let _caller = mesh[2].send("POST", &blocking("scarce"), long.as_bytes()).unwrap();
        until("it runs", || mesh[1].containers()[0]["busy"] == 1);
        let (asked, expires) = soon("the peer holds all other slots, and uses none of them", || {
            at_once(SLOTS - 1, |_| mesh[2].run("scarce", &json!({"ms": 100})));
            let asked = Instant::now();
            let leases = mesh[1].granted_leases();
            let idle = |lease: &Value| lease["slots"].as_u64().unwrap() - lease["busy"].as_u64().unwrap();
            let last =
                leases.iter().filter(|lease| idle(lease) > 0).filter_map(|lease| lease["expires_in_ms"].as_u64()).max();
            let all = leases.iter().map(idle).sum::<u64>() == SLOTS as u64 - 1;
            all.then_some((asked, Duration::from_millis(last?)))
        });
        mesh.agent(2).kill();
        let meet = |count: usize| {
            let ran = at_once(count, |_| mesh[1].run("scarce", &json!({"ms": 4_000})));
            assert!(ran.iter().all(|ran| ran.container() == first.container()));
            assert_eq!(ran.iter().map(|ran| ran.number("running")).max(), Some(SLOTS as u64), "not all ran at once");
        };
        // With the one that goes on.
        meet(SLOTS - 1);
        let took = asked.elapsed();
        assert!(took < ttl + grace + slack(), "it took {took:?}");
        assert!(
            took >= expires,
            "they came back by somebody's guess, {took:?} after their leases had {expires:?} to live"
        );
        until("the last slot comes back", || mesh[1].containers()[0]["busy"] == 0);
        assert!(began.elapsed() >= LONG, "its run had not ended");
        meet(SLOTS);
    }

    #[test]
    fn a_caller_whose_run_is_lost_with_its_owner_is_told_so_promptly_and_the_next_is_served_elsewhere() {
        let mut mesh = Mesh::of(3);
        mesh[1].create_builtin("lost", "sleep", 1);
        let first = mesh[1].run("lost", &json!({"ms": 0}));
        mesh.hears_of_container(2, 1);
        let api = *mesh[2];
        let caller = thread::spawn(move || api.invoke("lost", &json!({"ms": 30_000})));
        until("it runs at the first node", || mesh[1].containers()[0]["busy"] == 1);
        mesh.agent(1).kill();
        let killed = Instant::now();
        let ran = caller.join().unwrap();
        assert!(killed.elapsed() < slack(), "told after {:?}", killed.elapsed());
        assert_eq!((ran.status, ran.annotation("indeterminate")), (500, json!(true)), "{}", ran.record);
        assert!(ran.error().contains("whether it ran is not known. It was last sent to node n1"), "{}", ran.record);
        let record = mesh[2].record(&ran.activation_id);
        assert_eq!(record["response"]["status"], json!("whisk internal error"));

        let next = mesh[2].run("lost", &json!({"ms": 1}));
        assert!(["n2", "n3"].contains(&next.node()) && next.container() != first.container(), "{}", next.record);
        let dead = ("n1".to_owned(), "dead".to_owned());
        healed("the others see that it is dead", |patience| {
            [2, 3].into_iter().all(|other| mesh[other].members_within(patience / 2).contains(&dead))
        });
    }

    #[test]
    fn all_descendants_of_a_killed_agent_are_gone_within_a_second_of_their_wait_for_the_next() {
        let mut mesh = Plan::nodes(1).set("EMBERMESH_ENGINE_MAX_ABSENCE", "100ms").start();
        // Children that leave their group, ignore signals and have no parent any more.
        let script = "#!/bin/sh\nsleep 1000 &\nsetsid sleep 1001 &\n(trap '' TERM HUP; setsid sh -c 'sleep 1002; true' &)\nwhile read -r line; do echo '{\"ok\":1}' >&3; done\n";
        mesh[1].create("family", &json!({"exec": {"kind": "actionloop:1", "code": script, "binary": false}}));
        mesh[1].create_builtin("frozen", "sleep", 1);
        mesh[1].run("family", &json!({}));
        let paused = mesh[1].run("frozen", &json!({"ms": 0}));
        mesh[1].post(&format!("/mesh/v1/containers/{}/pause", paused.container()), &json!({})).expect(200);
        let sleeping = |text: &str| mesh.place.processes().iter().any(|p| p.args.contains(text));
        until("all are there", || ["sleep 1000", "sleep 1001", "sleep 1002"].iter().all(|text| sleeping(text)));
        mesh.agent(1).kill();
        within(slack(), "no descendant is left", || mesh.place.processes().is_empty().then_some(()));
    }
}
