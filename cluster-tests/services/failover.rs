//! A host can die: a single service never runs twice, and a volume fails over without losing an acknowledged write.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use embermesh::lab::harness::processes::processes_of;
use embermesh_proto::v1::TakeoverRequest;
use embermesh_proto::v1::mesh_client::MeshClient;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tonic::Code;

use super::{SERVER, Site};
use crate::support::faults::{cut, heal};
use crate::support::{Plan, expect_words, soon, until};

const BEATS_A_SECOND: usize = 20;
/// In which a tenure of the tests runs out, and its voters notice.
const LAPSE_BEATS: usize = 8 * BEATS_A_SECOND;

/// The program tells the test 20 times a second that it runs.
const BEATING: &str = "import os, threading, time, uuid
def beat(me=os.environ['__EMBERMESH_NODE'] + '-' + uuid.uuid4().hex):
    while True:
        with open(os.environ['BEATS'], 'a') as beats:
            beats.write(me + '\\n')
        time.sleep(0.05)
threading.Thread(target=beat, daemon=True).start()
";

fn trio() -> Plan {
    Plan::nodes(3).arg("--enable-fault-injection").set("EMBERMESH_PROTOCOL_PERMIT_TTL", "5s")
}

impl Site {
    /// `web` runs on the first node.
    fn beating(plan: Plan, options: &str) -> Self {
        let site = Self::start(plan);
        site.user.saves("web/server.py", &format!("{BEATING}{SERVER}"));
        site.deploy(&format!("{options} --prefer node=n1 --env BEATS={}", site.beats_file().display()));
        until("it runs on the first node", || site.beats().last().is_some_and(|it| it.starts_with("n1-")));
        site
    }

    fn beats_file(&self) -> PathBuf {
        self.mesh[1].data_dir().with_file_name("beats")
    }

    /// Fails if a program has run after another one had started.
    #[track_caller]
    fn beats(&self) -> Vec<String> {
        let text = fs::read_to_string(self.beats_file()).unwrap_or_default();
        let beats = Vec::from_iter(text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')));
        let turns = Vec::from_iter(beats.chunk_by(|one, next| one == next).map(|turn| turn[0]));
        assert_eq!(BTreeSet::from_iter(&turns).len(), turns.len(), "two have run side by side: {turns:?}");
        beats.into_iter().map(str::to_owned).collect()
    }

    /// Returns the program that has run meanwhile.
    #[track_caller]
    fn await_beats(&self, more: usize) -> String {
        let before = self.beats().len();
        soon("the program runs on", || self.beats().into_iter().nth(before + more))
    }

    #[track_caller]
    fn await_successor_of(&self, program: &str) -> String {
        soon("another program runs", || self.beats().pop().filter(|last| last != program))
    }

    /// The first node has been replaced by that program.
    #[track_caller]
    fn expect_only(&self, program: &str) {
        until("the frozen one has gone", || self.mesh[1].containers().is_empty());
        assert_eq!(self.await_beats(BEATS_A_SECOND), program);
    }

    fn volumes_at(&self, node: usize) -> Vec<Value> {
        self.mesh[node].get("/mesh/v1/namespaces/guest/volumes").expect(200)["volumes"].as_array().unwrap().clone()
    }

    /// Returns the holder, once that has heard of it.
    #[track_caller]
    fn await_complete_copy(&self, node: usize) -> usize {
        soon("the copy is complete", || {
            let copy = self.volumes_at(node).into_iter().find(|it| it["state"] == "present")?["copy"].take();
            copy["is_complete"].as_bool().and(copy["node"].as_str()?[1..].parse().ok())
        })
    }

    /// Its agent and its containers end at once.
    fn cut_power(&mut self, node: usize) {
        let agent = self.mesh.agent(node);
        agent.signal(Signal::SIGSTOP);
        let others = processes_of(agent.data_dir()).into_iter().filter(|process| process.pid != agent.pid());
        others.for_each(|process| _ = kill(Pid::from_raw(process.pid), Signal::SIGKILL));
        agent.kill();
    }

    fn isolate(&self, node: usize) {
        for peer in (1..=3).filter(|peer| *peer != node) {
            cut(&self.mesh[node], &format!("n{peer}"), true, true);
        }
    }

    fn run_at(&self, node: usize, command: &str) -> String {
        self.user.types(0, &format!("export EMBERMESH_API={}; {command}", self.mesh[node].settings.api))
    }

    /// `None` unless the write is acknowledged.
    fn try_count(&self, node: usize, seconds: u64) -> Option<u64> {
        let curl = format!("curl -sf -m {seconds} --connect-to ::{} http://{}/count", self.ingress(node), super::HOST);
        self.user.types(0, &format!("{curl} || echo failed")).trim().parse().ok()
    }
}

#[test]
#[ignore = "needs Python"]
fn after_a_power_cut_the_holder_of_a_complete_copy_serves_every_write_while_visitors_wait() {
    let mut site = Site::beating(trio(), "--volume");
    (1..=20).for_each(|count| assert_eq!(site.about(2, "/count"), count));
    let holder = site.await_complete_copy(1);
    site.cut_power(1);
    until("the node counts as dead", || site.mesh.sees(5 - holder, "n1", "dead"));
    assert_eq!(site.about(5 - holder, "/count"), 21);
    assert!(site.beats().last().unwrap().starts_with(&format!("n{holder}-")));
    assert_eq!(site.await_complete_copy(holder), 5 - holder, "a new copy is made");
}

#[test]
#[ignore = "needs Python"]
fn a_killed_agent_that_returns_thaws_nothing_and_sets_no_files_aside_that_its_heir_has() {
    let mut site = Site::beating(trio(), "--volume");
    assert_eq!(site.about(1, "/count"), 1);
    let holder = site.await_complete_copy(1);
    let first = site.await_beats(1);
    site.mesh.agent(1).kill();
    site.await_successor_of(&first);
    assert_eq!(site.about(holder, "/count"), 2);

    site.rejoin_first();
    until("its old container has gone", || site.mesh[1].container_folders().is_empty());
    until("it serves the heir's files", || site.try_count(1, 10).inspect(|count| assert_eq!(*count, 3)).is_some());
    until("its files are a copy again", || site.mesh[1].status()["volumes"].as_array().is_none_or(Vec::is_empty));
    assert_eq!(site.volumes_at(1).len(), 1);
    site.await_beats(1);
}

#[test]
#[ignore = "needs Python"]
fn a_node_that_boots_cut_off_from_an_old_disk_serves_nothing_of_it_when_it_meets_a_majority() {
    let mut site = Site::beating(trio(), "--volume");
    assert_eq!(site.about(1, "/count"), 1);
    let holder = site.await_complete_copy(1);
    let first = site.await_beats(1);
    site.cut_power(1);
    let folder = site.mesh[1].data_dir().to_owned();
    site.user.types(0, &format!("cp -aT {folder:?} snapshot"));
    site.await_successor_of(&first);
    assert_eq!(site.about(holder, "/count"), 2);
    site.rejoin_first();
    let votes = site.mesh[5 - holder].data_dir().join("votes");
    until("no voter tells of the takeover", || !fs::read_to_string(&votes).unwrap().contains("n1"));

    site.mesh.agent(1).stop();
    site.user.types(0, &format!("rm -r {folder:?} && cp -a snapshot {folder:?}"));
    (2..=3).for_each(|peer| site.mesh[peer].signal(Signal::SIGSTOP));
    site.rejoin_first();
    assert_eq!(site.try_count(1, 8), None);
    (2..=3).for_each(|peer| site.mesh[peer].signal(Signal::SIGCONT));
    assert_eq!(soon("it serves the heir's files", || site.try_count(1, 10)), 3);
    site.await_beats(1);
}

#[test]
#[ignore = "needs Python"]
fn a_node_that_was_cut_off_is_not_thawed_although_its_heir_has_no_folder_any_more() {
    let site = Site::beating(trio(), "--volume");
    let holder = site.await_complete_copy(1);
    let first = site.await_beats(1);
    site.isolate(1);
    site.await_successor_of(&first);
    assert_eq!(site.about(holder, "/count"), 1);
    site.run_at(5 - holder, "embermesh volume move web");
    let third = site.await_beats(BEATS_A_SECOND);
    // Otherwise it would soon get a copy again.
    site.run_at(holder, "embermesh drain");
    fs::remove_dir_all(site.mesh[holder].data_dir().join("volumes")).unwrap();

    heal(&site.mesh);
    site.expect_only(&third);
    assert_eq!(soon("it serves the newest files", || site.try_count(1, 10)), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_node_that_was_cut_off_is_not_thawed_after_its_volume_was_recovered() {
    let site = Site::beating(trio(), "--volume --require node=n1");
    let holder = site.await_complete_copy(1);
    site.isolate(1);
    until("its service is frozen", || site.mesh[1].log().contains("has lost its majority"));
    until("the node counts as dead", || site.mesh.sees(holder, "n1", "dead"));
    site.run_at(holder, "embermesh volume recover web --yes");
    let beats = site.beats().len();
    heal(&site.mesh);
    until("the frozen one has gone", || site.mesh[1].containers().is_empty());
    assert_eq!(site.beats().len(), beats);
}

#[test]
#[ignore = "needs Python"]
fn a_write_that_follows_the_loss_of_the_holder_is_answered_and_keeps_that_copy_from_a_takeover() {
    let mut site = Site::beating(trio(), "--volume");
    let holder = site.await_complete_copy(1);
    // What waits in a cut link is lost with the node that has cut it.
    cut(&site.mesh[1], &format!("n{holder}"), true, true);
    assert_eq!(site.about(1, "/count"), 1);
    site.cut_power(1);
    until("the holder gives up", || site.mesh[holder].log().contains("its copy may lack writes"));
    assert_eq!(site.try_count(holder, 30), None);
}

#[test]
#[ignore = "needs Python"]
fn the_volume_of_a_worker_fails_over_only_if_it_accepts_a_loss() {
    let mut site = Site::beating(trio(), "--volume --worker --accept-loss 5m");
    site.types("embermesh deploy web --name careful --worker --volume --prefer node=n1 --run 'sleep 1000'");
    let node_of = |site: &Site, at, name: &str| {
        site.volumes_at(at)
            .into_iter()
            .find(|it| it["service"] == name)
            .map(|it| (it["node"].clone(), it["copy"].clone()))
    };
    let since_ms = embermesh_host::clock::wall_ms();
    site.types("for name in web careful; do embermesh exec $name -- sh -c 'echo job > $EMBERMESH_VOLUME/jobs'; done");
    for name in ["web", "careful"] {
        until("it has a copy", || node_of(&site, 1, name).unwrap().1["as_of_ms"].as_u64() > Some(since_ms));
    }
    let first = site.await_beats(BEATS_A_SECOND);
    site.cut_power(1);
    site.await_successor_of(&first);
    site.await_beats(2 * BEATS_A_SECOND);
    assert_eq!(node_of(&site, 2, "careful").unwrap().0, "n1");
}

#[test]
#[ignore = "needs Python"]
fn a_write_of_a_timer_reaches_the_copy_without_a_request() {
    let site = Site::with_volume(Plan::nodes(2));
    let holder = site.await_complete_copy(1);
    let file = |node: usize| {
        site.mesh[node].data_dir().join("volumes").join(site.volume()["id"].as_str().unwrap()).join("data/timer")
    };
    fs::write(file(3 - holder), "tick").unwrap();
    until("the copy has it", || file(holder).exists());
}

#[test]
#[ignore = "needs Python"]
fn a_single_worker_that_is_cut_off_is_frozen_before_another_starts_and_never_thawed() {
    let site = Site::beating(trio(), "--worker");
    let first = site.await_beats(1);
    site.isolate(1);
    let second = site.await_successor_of(&first);
    heal(&site.mesh);
    site.expect_only(&second);
}

#[test]
#[ignore = "needs Python"]
fn the_keeper_freezes_a_single_worker_whose_agent_is_stopped() {
    let site = Site::beating(trio(), "--worker");
    let first = site.await_beats(1);
    site.mesh[1].signal(Signal::SIGSTOP);
    let second = site.await_successor_of(&first);
    site.await_beats(BEATS_A_SECOND);
    site.mesh[1].signal(Signal::SIGCONT);
    site.expect_only(&second);
}

#[test]
#[ignore = "needs Python"]
fn after_all_links_were_down_the_same_process_goes_on() {
    let site = Site::beating(trio(), "--volume");
    let first = site.await_beats(1);
    site.await_complete_copy(1);
    site.isolate(1);
    site.isolate(2);
    until("visitors are refused", || site.status(1, "/") == "503" || site.curl(1, 0, "/ -i").contains(" 503 "));
    heal(&site.mesh);
    assert_eq!(site.await_beats(BEATS_A_SECOND), first);
    assert_eq!(site.about(3, "/count"), 1);
}

/// The test speaks for the holder. A real one gets the renewals by a relay, or else counts as cut off and has no intent.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn a_primary_that_lives_vetoes_a_takeover_and_the_third_node_gives_no_vote() {
    let site = Site::beating(trio(), "--volume");
    let holder = site.await_complete_copy(1);
    let intent = TakeoverRequest { from: format!("n{holder}"), primary: "n1".to_owned(), stamp: None };
    for (node, answer) in [(1, Code::Aborted), (5 - holder, Code::FailedPrecondition)] {
        let mut voter = MeshClient::connect(format!("http://{}", site.mesh[node].mesh_addr())).await.unwrap();
        assert_eq!(voter.takeover(intent.clone()).await.unwrap_err().code(), answer);
    }
    assert_eq!(site.about(holder, "/count"), 1);
}

#[test]
#[ignore = "needs Python"]
fn a_service_runs_on_when_both_other_nodes_stop_in_good_order() {
    let mut site = Site::beating(trio(), "--volume");
    let first = site.await_beats(1);
    site.await_complete_copy(1);
    site.mesh.agent(2).stop();
    site.mesh.agent(3).stop();
    assert_eq!(site.await_beats(LAPSE_BEATS), first);
    assert_eq!(site.about(1, "/count"), 1);
}

#[test]
#[ignore = "needs Python"]
fn a_node_without_a_majority_says_so_and_goes_on_after_the_command_that_it_names() {
    let mut site = Site::beating(trio(), "--volume");
    let first = site.await_beats(1);
    site.await_complete_copy(1);
    site.mesh.agent(2).kill();
    site.mesh.agent(3).kill();
    let said =
        soon("doctor says so", || Some(site.types("embermesh doctor || true")).filter(|it| it.contains("majority")));
    expect_words(&site.curl(1, 0, "/count -i"), &[" 503 "]);
    site.types(said.split('`').find(|mend| mend.starts_with("embermesh forget n2 n3")).expect(&said));
    assert_eq!(site.await_beats(BEATS_A_SECOND), first);
    assert_eq!(site.about(1, "/count"), 1);
}

#[test]
#[ignore = "needs Python"]
fn one_of_two_nodes_that_boots_alone_serves_its_volume_only_once_the_holder_is_forgotten() {
    let mut site = Site::beating(Plan::nodes(2), "--volume");
    assert_eq!(site.about(1, "/count"), 1);
    site.await_complete_copy(1);
    site.mesh.agent(2).kill();
    site.mesh[1].restart_in_place();
    assert_eq!(site.about(1, "/count"), 2, "a restart is too short for a recovery");

    site.mesh.agent(1).stop();
    site.rejoin_first();
    expect_words(&site.curl(1, 0, "/count -i"), &[" 503 "]);
    expect_words(&site.run_at(1, "embermesh doctor || true"), &["may have served", "embermesh forget n2"]);
    site.run_at(1, "embermesh forget n2");
    assert_eq!(soon("it serves", || site.try_count(1, 10)), 3);
}

mod deep {
    use embermesh_host::rng::Rng;

    use super::*;

    /// Most faults meet a complete copy, and the others one that lacks the last write.
    fn survives_fifty_faults(seed: u64) {
        let mut rng = Rng::new(seed);
        let mut site = Site::beating(trio().set("EMBERMESH_PROTOCOL_PERMIT_TTL", "2s"), "--volume");
        let mut count = 0;
        let mut note = |counted: Option<u64>| {
            counted.inspect(|counted| assert!(*counted > count, "{counted} follows {count}: a write is lost"));
            count = counted.unwrap_or(count);
            counted.is_some()
        };
        let mut failovers = 0;
        for _ in 0..50 {
            let program = site.await_beats(1);
            let primary: usize = program[1..2].parse().unwrap();
            let is_sealed = rng.below(4) > 0;
            if is_sealed {
                site.await_complete_copy(primary);
            }
            let victim = if rng.below(3) > 0 { primary } else { 1 + rng.below(3) };
            let witness = 1 + (victim + rng.below(2)) % 3;
            let fault = rng.below(4);
            println!("fault {fault} at n{victim}, with the volume on n{primary}");
            match fault {
                0 => site.cut_power(victim),
                1 => site.mesh.agent(victim).kill(),
                2 => site.isolate(victim),
                _ => site.mesh[victim].signal(Signal::SIGSTOP),
            }
            if fault == 2 && rng.below(2) == 0 {
                note(site.try_count(victim, 1));
            }
            for _ in 0..1 + rng.below(3) {
                note(site.try_count(witness, 3));
            }
            match fault {
                0 | 1 => site.mesh.rejoin(victim),
                2 => heal(&site.mesh),
                _ => site.mesh[victim].signal(Signal::SIGCONT),
            }
            site.mesh.await_all_live();
            until("it serves", || note(site.try_count(1 + rng.below(3), 5)));
            failovers += usize::from(site.await_beats(1)[..2] != program[..2]);
        }
        println!("{failovers} failovers, and {count} writes");
        assert!(failovers >= 5, "only {failovers} failovers");
    }

    #[test]
    #[ignore = "needs Python, and takes minutes"]
    fn two_hundred_cuts_partitions_and_stopped_agents_lose_no_write_and_show_no_two_writers() {
        crate::support::at_once(4, |seed| survives_fifty_faults(seed as u64));
    }
}
