//! Nodes go for good, with their data folders: accepted activations and records stay in the mesh.

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, thread};

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::copies::copies;
use crate::support::api::{action_path, annotation};
use crate::support::clients::under_load;
use crate::support::{Api, Mesh, Plan, SOON, at_once, distinct, until, within};

const LIST: &str = "/api/v1/namespaces/_/activations";
const REPAIR: Duration = Duration::from_secs(60);
/// Between two calls of the load.
const PACE: Duration = Duration::from_millis(50);
/// Calls that a node accepts just before it goes: more than the mesh runs at once.
const BURST: usize = 30;

#[derive(Clone, Copy)]
enum End {
    Leave,
    Kill,
}

#[test]
fn five_agents_under_load_lose_two_by_sigkill_and_no_accepted_call() {
    lose_two([(1, End::Kill), (2, End::Kill)]);
}

#[test]
fn five_agents_under_load_lose_one_by_leave_and_one_by_sigkill_and_no_accepted_call() {
    lose_two([(4, End::Leave), (3, End::Kill)]);
}

#[test]
fn a_node_that_leaves_hands_its_records_over_and_they_count_once_when_it_comes_back() {
    let mut mesh = Mesh::of(3);
    mesh[1].create_builtin("echo", "echo", 1);
    (0..5).for_each(|_| drop(mesh[3].run("echo", &json!({}))));
    let records = |api: &Api| {
        let mut records = api.get(&format!("{LIST}?docs=true")).expect(200).as_array().unwrap().clone();
        records.sort_by_key(|record| record["activationId"].to_string());
        records
    };
    let before = records(&mesh[3]);
    mesh[3].cli(&["leave"]);
    mesh.agent(3).expect_clean_end();
    for number in [1, 2] {
        assert_eq!(records(&mesh[number]), before);
        until("the records are counted", || count(&mesh[number]) == 5);
    }
    mesh.agent(3).restart();
    mesh.await_all_live();
    assert_eq!(records(&mesh[1]), before);
    until("each record counts once", || count(&mesh[1]) == 5);
}

#[test]
fn a_node_without_a_peer_for_the_second_copy_serves_only_callers_who_wait() {
    let mesh = Plan::nodes(1).set("EMBERMESH_JOURNAL_COPIES", "2").start();
    mesh[1].create_builtin("echo", "echo", 1);
    let refusal = mesh[1].post(&action_path("echo"), &json!({})).refusal(503);
    assert!(refusal.contains("journal.copies is 2") && refusal.contains("blocking=true"), "{refusal}");
    mesh[1].run("echo", &json!({}));
    assert_eq!((count(&mesh[1]), &mesh[1].status()["owed"]), (json!(1), &json!(0)));
}

#[test]
fn by_default_a_202_survives_its_node_once_a_third_node_has_joined() {
    let mut mesh = Mesh::of(2);
    let gate = Gate::at_first_node(&mesh);
    call_gated(&mesh[1]);
    assert_eq!(kept_for_peers(&mesh[2]), 0, "two nodes keep one copy");
    mesh.add("n3");
    mesh.await_all_live();
    until("new calls are copied", || {
        call_gated(&mesh[1]);
        kept_for_peers(&mesh[2]) + kept_for_peers(&mesh[3]) > 0
    });
    let ids = Vec::from_iter((0..5).map(|_| call_gated(&mesh[1])));
    mesh.agent(1).kill();
    fs::remove_dir_all(mesh[1].data_dir()).unwrap();
    gate.open();
    gate.expect_one_run_each(&mesh[2], &ids);
}

#[test]
fn by_default_a_node_runs_and_accepts_202s_when_both_peers_stop_at_once() {
    let mut mesh = Mesh::of(3);
    let gate = Gate::at_first_node(&mesh);
    let mut ids = Vec::from_iter((0..5).map(|_| call_gated(&mesh[1])));
    assert!(kept_for_peers(&mesh[2]) + kept_for_peers(&mesh[3]) >= 5);
    for number in [2, 3] {
        mesh[number].signal(Signal::SIGTERM);
    }
    for number in [2, 3] {
        assert!(mesh.agent(number).wait(SOON).success());
    }
    ids.push(call_gated(&mesh[1]));
    gate.open();
    gate.expect_one_run_each(&mesh[1], &ids);
}

#[test]
fn by_default_no_202_is_refused_while_both_peers_restart() {
    let mesh = Mesh::of(3);
    let gate = Gate::at_first_node(&mesh);
    gate.open();
    let ids = Mutex::new(Vec::new());
    let call = |_| {
        let id = call_gated(&mesh[1]);
        mesh[1].record(&id);
        ids.lock().unwrap().push(id);
    };
    under_load(2, call, || {
        until("the load has begun", || ids.lock().unwrap().len() >= 5);
        at_once(2, |nth| mesh[2 + nth].restart_in_place());
        let before = ids.lock().unwrap().len();
        until("the load goes on", || ids.lock().unwrap().len() >= before + 5);
    });
    gate.expect_one_run_each(&mesh[1], &ids.into_inner().unwrap());
}

/// The action `gated`, with one slot in the mesh. Its calls note their runs, and end only when the gate is open.
struct Gate {
    runs: PathBuf,
    opened: PathBuf,
}

impl Gate {
    /// Returns when a call holds the slot, so that further ones wait in the journal.
    fn at_first_node(mesh: &Mesh) -> Self {
        let gate = Self { runs: mesh.place.file("runs"), opened: mesh.place.file("opened") };
        let script = format!(
            "#!/bin/sh\nwhile read -r l; do echo \"$l\" >> {}; until [ -e {} ]; do sleep 0.05; done; echo {{}} >&3; done\n",
            gate.runs.display(),
            gate.opened.display()
        );
        let exec = json!({"kind": "actionloop:1", "code": script, "binary": false});
        mesh[1].create("gated", &json!({"exec": exec, "limits": {"instances": 1}}));
        mesh.await_action("gated");
        call_gated(&mesh[1]);
        until("a call holds the slot", || gate.runs.exists());
        gate
    }

    fn open(&self) {
        fs::write(&self.opened, "").unwrap();
    }

    fn expect_one_run_each(&self, api: &Api, ids: &[String]) {
        for id in ids {
            within(REPAIR, "the call has a record", || (api.get(&format!("{LIST}/{id}")).status == 200).then_some(()));
            let record = api.record(id);
            assert_eq!(record["response"]["success"], true, "{record}");
            assert_eq!(fs::read_to_string(&self.runs).unwrap().lines().filter(|line| line.contains(id)).count(), 1);
        }
    }
}

fn call_gated(api: &Api) -> String {
    api.post(&action_path("gated"), &json!({})).expect(202)["activationId"].as_str().unwrap().to_owned()
}

fn kept_for_peers(api: &Api) -> u64 {
    let metrics = String::from_utf8(api.get("/metrics").body).unwrap();
    metrics.lines().find_map(|line| line.strip_prefix("embermesh_journal_copies ")?.parse().ok()).unwrap()
}

fn lose_two(ends: [(usize, End); 2]) {
    let mut mesh = Plan::nodes(5).set("EMBERMESH_JOURNAL_COPIES", "2").memory("512MiB").charging_limits().start();
    let runs = mesh.place.file("runs");
    let script =
        format!("#!/bin/sh\nwhile read -r l; do echo \"$l\" >> {}; sleep 0.1; echo {{}} >&3; done\n", runs.display());
    mesh[ends[0].0].create("noted", &json!({"exec": {"kind": "actionloop:1", "code": script, "binary": false}}));
    let mut live: Vec<usize> = (1..=5).collect();
    let apis = Mutex::new(live.iter().map(|number| Api(mesh[*number].settings.api)).collect::<Vec<_>>());
    let accepted = Mutex::new(Vec::new());
    let call = |api: &Api| {
        let answer = api.try_call("POST", &action_path("noted"), b"{}").ok().filter(|answer| answer.status == 202);
        let id = answer.map(|answer| answer.json()["activationId"].as_str().unwrap().to_owned());
        accepted.lock().unwrap().extend(id);
    };
    let call_each = |_| {
        let apis = apis.lock().unwrap().clone();
        for api in &apis {
            call(api);
            thread::sleep(PACE);
        }
    };
    under_load(1, call_each, || {
        until("the load has begun", || accepted.lock().unwrap().len() >= 20);
        for (number, end) in ends {
            (0..BURST).for_each(|_| call(&mesh[number]));
            match end {
                End::Kill => mesh.agent(number).kill(),
                End::Leave => {
                    mesh[number].cli(&["leave"]);
                    assert!(mesh.agent(number).wait(REPAIR).success());
                }
            }
            apis.lock().unwrap().retain(|api| api.0 != mesh[number].settings.api);
            fs::remove_dir_all(mesh[number].data_dir()).unwrap();
            live.retain(|other| *other != number);
            let mut lacking = accepted.lock().unwrap().clone();
            within(REPAIR, "each record is at two nodes again, and the code at three", || {
                let has = |node: usize, id: &str| mesh[node].get(&format!("{LIST}/{id}?all_nodes=false")).status == 200;
                while lacking.pop_if(|id| live.iter().filter(|node| has(**node, id)).count() >= 2).is_some() {}
                (lacking.is_empty() && copies(&mesh).iter().all(|copies| *copies >= 3)).then_some(())
            });
        }
    });
    until("nothing is owed", || live.iter().all(|number| mesh[*number].status()["owed"] == 0));
    let (accepted, runs) = (accepted.into_inner().unwrap(), fs::read_to_string(runs).unwrap());
    let mut indeterminate = 0;
    for id in &accepted {
        let records: Vec<Value> = live.iter().map(|number| mesh[*number].record(id)).collect();
        assert_eq!(distinct(records.iter().map(Value::to_string)), 1, "{records:?}");
        let ran = runs.lines().filter(|line| line.contains(id)).count();
        if annotation(&records[0], "indeterminate") == true {
            assert!(ran <= 1, "{id} ran {ran} times");
            indeterminate += 1;
        } else {
            assert_eq!((ran, &records[0]["response"]["success"]), (1, &json!(true)), "{}", records[0]);
        }
    }
    println!("{} accepted, {indeterminate} indeterminate", accepted.len());
    assert!(indeterminate < BURST, "only what was dispatched to a killed node may be indeterminate: {indeterminate}");
    live.iter().for_each(|number| drop(mesh[*number].run("noted", &json!({}))));
}

fn count(api: &Api) -> Value {
    api.get(&format!("{LIST}?count=true")).expect(200)["activations"].clone()
}
