//! Scripted scenarios in which three simulated production nodes share a container. Waits are on conditions, with
//! simulated deadlines. The judge checks all history records.

mod sequences;
mod silent_owners;
mod takeover;
mod trust;
mod trust_rules;

use std::time::Duration;

use bytes::Bytes;
use embermesh_node::actions::registry::{ActionChange, LimitsChange, Metadata};
use embermesh_node::config::{JournalSection, ProtocolSection};
use embermesh_node::invoke::invocation::{Call, InvokeError, Invoked, Wait};
use embermesh_sim::simulator::{
    Answered, Loses, NodeSetting, Parameters, Pending, Setting, World, on_a_thread_of_the_seed,
};
use embermesh_store::{ActivationRecord, ActivationStatus};
use embermesh_types::action::{KeyValue, Kind};
use serde_json::json;

const NODES: [usize; 3] = [N1, N2, N3];
const N1: usize = 0;
const N2: usize = 1;
const N3: usize = 2;
/// The time allowed to join, detect a failure or converge.
const GOSSIP: Duration = Duration::from_secs(20);
const PROMPT: Duration = Duration::from_secs(3);
/// A failed disk write is retried within this time.
const STORED_AGAIN: Duration = Duration::from_secs(6);
/// The time for an advert to reach all peers: the minimum advert interval plus the gossip delay.
const ADVERT: Duration = Duration::from_millis(1500);
/// Longer than any activation may take here.
const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn three_nodes_share_a_container_lose_its_owner_and_find_together_again() {
    with_mesh(1, |mut mesh| {
        create(&mut mesh, N3, "shared", 1, false);

        let cold = invoke(&mut mesh, N1, "shared");
        assert_eq!((cold.owner(), cold.served.as_str()), ("n1", "cold"));
        mesh.pass(ADVERT).unwrap();
        let leased = invoke(&mut mesh, N2, "shared");
        assert_eq!((leased.container.as_str(), leased.served.as_str()), (cold.container.as_str(), "leased_new"));
        assert_eq!(mesh.node(N2).unwrap().leases().held.len(), 1);
        let again = invoke(&mut mesh, N2, "shared");
        assert_eq!((again.container.as_str(), again.served.as_str()), (cold.container.as_str(), "leased"));
        assert_eq!((mesh.engine(N2).started(), mesh.engine(N3).started()), (0, 0));

        mesh.isolate(N1, true);
        mesh.until("both sides see the other dead, and the lease across the cut has ended on both", GOSSIP, |mesh| {
            let dead = |at: usize, other: usize| mesh.state_seen_by(at, other).as_deref() == Some("dead");
            let parted = dead(N1, N2) && dead(N1, N3) && dead(N2, N1) && dead(N3, N1);
            parted && mesh.node(N2).unwrap().leases().held.is_empty() && slots_leased(mesh) == 0
        })
        .unwrap();
        let alone = invoke(&mut mesh, N2, "shared");
        assert_eq!((alone.owner(), alone.served.as_str()), ("n2", "cold"));
        let cut_off = invoke(&mut mesh, N1, "shared");
        assert_eq!((cut_off.container.as_str(), cut_off.served.as_str()), (cold.container.as_str(), "local"));

        mesh.isolate(N1, false);
        mesh.until("all see all again", GOSSIP, |mesh| mesh.agree_on_live(&NODES)).unwrap();
        create(&mut mesh, N1, "later", 1, false);
        let everywhere = mesh.begin(N3, |node| async move { node.containers(true).await });
        let everywhere = mesh.end("n3 asks all nodes for their containers", PROMPT, everywhere).unwrap();
        assert_eq!(everywhere.unreachable, Vec::<String>::new());
        let mut owners: Vec<_> = everywhere.containers.iter().map(|c| c.node_id.as_str()).collect();
        owners.sort_unstable();
        assert_eq!(owners, ["n1", "n2"]);
        mesh.pass(ADVERT).unwrap();
        let healed = invoke(&mut mesh, N3, "shared");
        assert_eq!(healed.served, "leased_new", "{healed:?}");
        assert_eq!(mesh.engine(N3).started(), 0);
    });
}

/// Measured from the first response until the last of the nine peers knows of the container.
#[test]
fn a_free_container_is_known_to_all_of_ten_nodes_within_600_ms() {
    with_memory(3, [2048; 10], |mut mesh| {
        for (n, name) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
            create(&mut mesh, N1, name, 1, false);
            assert_eq!(invoke(&mut mesh, N1, name).served, "cold");
            let known = |mesh: &World| (1..10).all(|peer| mesh.free_at(peer, N1) > n);
            let took = mesh.until("all know of its free slot", PROMPT, known).unwrap();
            assert!(took < Duration::from_millis(600), "{name}: {took:?}");
        }
    });
}

#[test]
fn the_slots_of_a_holder_that_crashed_come_back_after_ttl_and_grace() {
    with_mesh(2, |mut mesh| {
        create(&mut mesh, N1, "shared", 3, false);
        let cold = invoke(&mut mesh, N1, "shared");
        mesh.pass(ADVERT).unwrap();
        let held: Vec<_> = (0..2).map(|_| begin(&mesh, N2, "shared", 200)).collect();
        let held: Vec<_> = held.into_iter().map(|pending| answer(&mut mesh, pending)).collect();
        assert!(held.iter().all(|answer| answer.container == cold.container), "{held:?}");
        assert_eq!(slots_leased(&mesh), 2);

        mesh.crash(N2, Loses::Nothing);
        let crashed = mesh.elapsed();
        mesh.until("n1 sees n2 dead", GOSSIP, |mesh| mesh.state_seen_by(N1, N2).as_deref() == Some("dead")).unwrap();
        assert_eq!(slots_leased(&mesh), 2, "a verdict of gossip ends no lease");
        let protocol = mesh.node(N1).unwrap().config().protocol.clone();
        // The last run was accepted before the crash, on a clock that may be slow by its bound.
        let longest = (protocol.ttl + protocol.grace).mul_f64(1.0 + protocol.clock_rate_bound);
        mesh.until("the slots are free", longest, |mesh| slots_leased(mesh) == 0).unwrap();
        let after = mesh.elapsed() - crashed;
        assert!(after <= longest, "free {after:?} after the crash, not {longest:?}");

        let all: Vec<_> = (0..3).map(|_| begin(&mesh, N1, "shared", 500)).collect();
        let all: Vec<_> = all.into_iter().map(|pending| answer(&mut mesh, pending)).collect();
        assert!(all.iter().all(|answer| answer.container == cold.container), "{all:?}");
        assert_eq!(all.iter().map(|answer| answer.running).max(), Some(3), "all slots were in use at once");
        assert_eq!(mesh.engine(N1).started(), 1);
    });
}

#[test]
fn an_activation_cut_off_on_its_way_is_indeterminate_and_run_again_only_if_its_user_allows() {
    with_mesh(3, |mut mesh| {
        for (action, idempotent) in [("once", false), ("again", true)] {
            create(&mut mesh, N3, action, 1, idempotent);
            assert_eq!(invoke(&mut mesh, N1, action).owner(), "n1");
        }
        mesh.pass(ADVERT).unwrap();
        for action in ["once", "again"] {
            assert_eq!(invoke(&mut mesh, N2, action).owner(), "n1");
        }
        mesh.isolate(N1, true);
        let (once, again) = (begin(&mesh, N2, "once", 0), begin(&mesh, N2, "again", 0));
        let lost = record(&mut mesh, once);
        assert_eq!(lost.response.status, ActivationStatus::InternalError);
        assert!(lost.annotations.iter().any(|a| a.key == "indeterminate" && a.value.read() == Some(true)), "{lost:?}");
        let again = answer(&mut mesh, again);
        assert_eq!(again.owner(), "n2");

        mesh.isolate(N1, false);
        mesh.until("all see all again", GOSSIP, |mesh| mesh.agree_on_live(&NODES)).unwrap();
        assert_eq!(mesh.observer().runs_of(&lost.activation_id), 0, "it was cut off before it left");
        assert_eq!(mesh.observer().runs_of(&again.activation), 1);
    });
}

#[test]
fn a_202_that_a_peer_has_refused_runs_in_the_next_life_of_its_node_whatever_was_asked_of_that_peer_since() {
    // Room for both containers, at the first node alone.
    with_memory(5, [512, 128, 128], |mut mesh| {
        for (action, slots) in [("busy", 1), ("other", 2)] {
            create(&mut mesh, N3, action, slots, false);
            assert_eq!(invoke(&mut mesh, N1, action).owner(), "n1");
        }
        mesh.pass(ADVERT).unwrap();
        // An idle container would make room for a second one of `busy`.
        let [busy, other] = ["busy", "other"].map(|action| begin(&mesh, N1, action, 20_000));
        mesh.until("both containers run", PROMPT, |mesh| mesh.node(N1).unwrap().status().running == 2).unwrap();
        // Its body goes to n1, which shows a free slot still, and comes back.
        let late = begin_for(&mesh, N2, "busy", 0, Duration::from_secs(2));
        mesh.until("n1 has refused it", PROMPT, |mesh| mesh.node(N1).unwrap().status().served.leases_denied > 0)
            .unwrap();
        assert_eq!(invoke(&mut mesh, N2, "other").owner(), "n1", "a later request closes the number of that one");
        let accepted = mesh.end("its caller waits no more", PROMPT, late).unwrap().unwrap();
        let Invoked::Accepted { activation_id } = accepted else { panic!("{accepted:?}") };
        mesh.crash(N2, Loses::Nothing);
        mesh.until("n1 sees n2 dead", GOSSIP, |mesh| mesh.state_seen_by(N1, N2).as_deref() == Some("dead")).unwrap();
        mesh.restart(N2);
        mesh.until("all see all again", GOSSIP, |mesh| mesh.agree_on_live(&NODES)).unwrap();
        answer(&mut mesh, busy);
        answer(&mut mesh, other);
        let record = stored(&mut mesh, N2, activation_id);
        assert_eq!(record.response.status, ActivationStatus::Success, "{record:?}");
        assert_eq!(mesh.observer().runs_of(&record.activation_id), 1);
    });
}

#[test]
fn a_202_that_runs_at_a_peer_keeps_its_result_though_their_link_is_down_when_its_node_comes_back() {
    with_mesh(7, |mut mesh| {
        create(&mut mesh, N1, "long", 1, false);
        assert_eq!(invoke(&mut mesh, N1, "long").owner(), "n1");
        mesh.pass(ADVERT).unwrap();
        let long = begin_for(&mesh, N2, "long", 30_000, Duration::from_secs(1));
        let accepted = mesh.end("its caller waits no more", PROMPT, long).unwrap().unwrap();
        let Invoked::Accepted { activation_id } = accepted else { panic!("{accepted:?}") };
        mesh.crash(N2, Loses::Nothing);
        mesh.cut(N1, N2, true);
        mesh.cut(N2, N1, true);
        mesh.restart(N2);
        // By n3's gossip.
        mesh.until("n2 sees n1", GOSSIP, |mesh| mesh.state_seen_by(N2, N1).as_deref() == Some("live")).unwrap();
        mesh.pass(Duration::from_secs(10)).unwrap();
        mesh.cut(N1, N2, false);
        mesh.cut(N2, N1, false);
        let record = stored(&mut mesh, N2, activation_id);
        assert_eq!(record.response.status, ActivationStatus::Success, "{record:?}");
        assert_eq!(mesh.observer().runs_of(&record.activation_id), 1);
    });
}

#[test]
fn code_that_one_peer_is_slow_to_send_or_has_damaged_comes_from_another() {
    with_mesh(8, |mut mesh| {
        let code = Bytes::from(vec![b'x'; 600_000]);
        let (change, sent) = (ActionChange { kind: Some(Kind::Native), ..ActionChange::default() }, code.clone());
        let made = mesh.begin(N1, |node| async move {
            node.put_action("guest", "coded", change, Some(sent), false).await.unwrap()
        });
        let entry = mesh.end("the action is made", PROMPT, made).unwrap();
        // By then all nodes have tried to fetch what they lack. They retry only when nodes or actions change.
        mesh.pass(PATIENCE).unwrap();
        let copy =
            |mesh: &World, at| mesh.node(at).unwrap().data_dir().join("code").join(embermesh_store::code::hash(&code));
        for at in [N2, N3] {
            std::fs::remove_file(copy(&mesh, at)).unwrap();
        }
        let fetched = |mesh: &mut World, at: usize| {
            let entry = entry.clone();
            let fetch = mesh.begin(at, |node| async move { node.code(&entry).await });
            mesh.end("the code is there", PROMPT, fetch).unwrap().unwrap()
        };
        assert_eq!(fetched(&mut mesh, N3), code);
        // It asks one of the two first.
        for slow in [N1, N3] {
            mesh.hold(N2, slow, true);
            assert_eq!(fetched(&mut mesh, N2), code);
            mesh.hold(N2, slow, false);
            mesh.pass(GOSSIP).unwrap();
            std::fs::remove_file(copy(&mesh, N2)).unwrap();
        }
        for damaged in [N1, N3] {
            std::fs::write(copy(&mesh, damaged), &code[1..]).unwrap();
            assert_eq!(fetched(&mut mesh, N2), code);
            std::fs::rename(copy(&mesh, N2), copy(&mesh, damaged)).unwrap();
        }
    });
}

#[test]
fn after_a_partition_both_sides_get_the_others_entities_from_more_buckets_than_one_message_has() {
    with_mesh(9, |mut mesh| {
        mesh.isolate(N1, true);
        mesh.until("the sides have parted", GOSSIP, |mesh| {
            [(N1, N2), (N1, N3), (N2, N1)]
                .iter()
                .all(|(at, peer)| mesh.state_seen_by(*at, *peer).as_deref() == Some("dead"))
        })
        .unwrap();
        for at in [N1, N2] {
            let made = mesh.begin(at, async move |node| {
                for number in 0..150 {
                    let change = ActionChange { kind: Some(Kind::Builtin), ..ActionChange::default() };
                    node.put_action("guest", &format!("a{at}-{number}"), change, None, false).await.unwrap();
                }
            });
            mesh.end("the actions are made", PATIENCE, made).unwrap();
        }
        mesh.isolate(N1, false);
        let has_all = |mesh: &World, at: &usize| mesh.node(*at).unwrap().action_count("guest") == 300;
        mesh.until("all know all", GOSSIP, |mesh| NODES.iter().all(|at| has_all(mesh, at))).unwrap();
    });
}

#[test]
fn a_node_without_gossip_is_not_ready_until_it_gossips_again() {
    with_mesh(4, |mut mesh| {
        let reasons = |mesh: &World| mesh.node(N1).unwrap().not_ready();
        assert_eq!(reasons(&mesh), Vec::<String>::new());
        mesh.break_gossip(N1, true);
        mesh.until("it says so", GOSSIP, |mesh| reasons(mesh) == ["gossip is not running"]).unwrap();
        mesh.break_gossip(N1, false);
        mesh.until("it gossips again", GOSSIP, |mesh| reasons(mesh).is_empty()).unwrap();
        mesh.until("all see all again", GOSSIP, |mesh| mesh.agree_on_live(&NODES)).unwrap();
    });
}

#[test]
fn a_node_whose_disk_is_full_learns_of_changes_and_keeps_them_once_it_can_write() {
    with_mesh(5, |mut mesh| {
        create(&mut mesh, N1, "changed", 1, false);
        mesh.fill_disk(N2, true);
        let update = mesh.begin(N1, |node| async move {
            let change = ActionChange { main: Some("sleep".to_owned()), ..ActionChange::default() };
            node.put_action("guest", "changed", change, None, true).await.map(drop)
        });
        mesh.end("the action is changed", PROMPT, update).unwrap().unwrap();
        let knows = |mesh: &World, node: usize| {
            mesh.node(node).unwrap().actions("guest", 0, 1)[0].program().unwrap().main == "sleep"
        };
        mesh.until("the others know it", PROMPT, |mesh| knows(mesh, N2) && knows(mesh, N3)).unwrap();
        mesh.fill_disk(N2, false);
        mesh.pass(STORED_AGAIN).unwrap();
        // Leave no peer that could send the data again.
        mesh.crash(N1, Loses::Everything);
        mesh.crash(N3, Loses::Everything);
        mesh.crash(N2, Loses::LastWrites);
        mesh.restart(N2);
        mesh.until("it is on disk", PROMPT, |mesh| mesh.node(N2).is_some_and(|_| knows(mesh, N2))).unwrap();
    });
}

#[test]
fn a_node_that_starts_again_finds_its_mesh_although_the_address_it_joins_by_is_silent() {
    with_mesh(6, |mut mesh| {
        // The others join through n1.
        mesh.pass(PROMPT).unwrap();
        mesh.crash(N1, Loses::Everything);
        mesh.crash(N2, Loses::LastWrites);
        mesh.crash(N3, Loses::LastWrites);
        mesh.restart(N2);
        mesh.restart(N3);
        mesh.until("the two find each other", GOSSIP, |mesh| mesh.agree_on_live(&[N2, N3])).unwrap();
    });
}

/// Runs a scenario in simulated time, on nodes whose clocks drift within the allowed bound.
fn with_mesh(seed: u64, scenario: impl FnOnce(World) + Send + 'static) {
    with_memory(seed, [2048; 3], scenario);
}

fn with_memory<const N: usize>(seed: u64, memory_mb: [u64; N], scenario: impl FnOnce(World) + Send + 'static) {
    with_journal(seed, memory_mb, JournalSection::default(), scenario);
}

fn with_journal<const N: usize>(
    seed: u64,
    memory_mb: [u64; N],
    journal: JournalSection,
    scenario: impl FnOnce(World) + Send + 'static,
) {
    on_a_thread_of_the_seed(seed, move || {
        let drifts = [4_000, -4_000, 0].into_iter().cycle();
        let all: Vec<usize> = (0..N).collect();
        let node = |(drift_ppm, memory_mb)| NodeSetting { drift_ppm, wall_off_s: 0, memory_mb, swap_mb: 0 };
        let setting = Setting {
            limits: Default::default(),
            protocol: ProtocolSection::default(),
            journal,
            gossip: Duration::from_millis(250),
            nodes: drifts.zip(memory_mb).map(node).collect(),
            actions: Vec::new(),
            latency_ms: 4,
            adopts: false,
            charges_use: false,
            secured: false,
            frozen: None,
        };
        let mut mesh = World::start(seed, &setting, false).unwrap();
        mesh.until("all nodes run", PROMPT, |mesh| mesh.running() == all).unwrap();
        mesh.until("all see all", GOSSIP, |mesh| mesh.agree_on_live(&all)).unwrap();
        scenario(mesh);
    });
}

/// Creates an action at one node and waits until all know it.
fn create(mesh: &mut World, at: usize, name: &'static str, concurrency: u32, idempotent: bool) {
    let change = ActionChange {
        kind: Some(Kind::Builtin),
        main: Some("echo".to_owned()),
        limits: LimitsChange { concurrency: Some(concurrency), ..LimitsChange::default() },
        metadata: Metadata::annotated(vec![KeyValue::new("idempotent", json!(idempotent))]),
        ..ActionChange::default()
    };
    let made =
        mesh.begin(at, move |node| async move { node.put_action("guest", name, change, None, false).await.map(drop) });
    mesh.end("the action is made", PROMPT, made).unwrap().unwrap();
    let known = |mesh: &World, node: &usize| {
        mesh.node(*node).unwrap().actions("guest", 0, 100).iter().any(|entry| entry.name == name)
    };
    mesh.until("all nodes know the action", PROMPT, |mesh| mesh.running().iter().all(|node| known(mesh, node)))
        .unwrap();
}

/// What the container answered, and how the activation came to it.
#[derive(Debug)]
struct Answer {
    container: String,
    activation: String,
    running: usize,
    served: String,
}

impl Answer {
    fn owner(&self) -> &str {
        self.container.split('-').next().unwrap()
    }
}

type Ending = Result<Invoked, InvokeError>;

fn invoke(mesh: &mut World, at: usize, action: &'static str) -> Answer {
    let pending = begin(mesh, at, action, 0);
    answer(mesh, pending)
}

fn begin(mesh: &World, at: usize, action: &'static str, hold_ms: u64) -> Option<Pending<Ending>> {
    begin_for(mesh, at, action, hold_ms, PATIENCE)
}

fn begin_for(mesh: &World, at: usize, action: &'static str, hold_ms: u64, wait: Duration) -> Option<Pending<Ending>> {
    begin_with(mesh, at, action, hold_ms, Wait::For(wait))
}

fn begin_with(mesh: &World, at: usize, action: &'static str, hold_ms: u64, wait: Wait) -> Option<Pending<Ending>> {
    mesh.begin(at, move |node| async move { node.invoke(call_of(action, hold_ms), wait).await })
}

/// The id of a call that nobody waits for.
fn accepted(mesh: &mut World, at: usize, action: &'static str, hold_ms: u64) -> String {
    let pending = begin_with(mesh, at, action, hold_ms, Wait::No);
    match mesh.end("the 202 comes", PROMPT, pending).unwrap() {
        Ok(Invoked::Accepted { activation_id }) => activation_id,
        other => panic!("the call was not accepted: {other:?}"),
    }
}

fn call_of(action: &str, hold_ms: u64) -> Call {
    let parameters = Parameters { work_ms: 5 + hold_ms, ..Parameters::default() };
    Call {
        namespace: "guest".to_owned(),
        name: action.to_owned(),
        params: Bytes::from(json!(parameters).to_string()),
        transaction_id: "simulated".to_owned(),
        trace: None,
        subject: "guest".to_owned(),
    }
}

fn answer(mesh: &mut World, pending: Option<Pending<Ending>>) -> Answer {
    let record = record(mesh, pending);
    assert_eq!(record.response.status, ActivationStatus::Success, "{record:?}");
    let answered: Answered = serde_json::from_str(record.response.result.as_ref().unwrap().get()).unwrap();
    assert_eq!(answered.activation, record.activation_id, "A3_success_is_that_runs_result");
    let served = record.annotations.iter().find(|a| a.key == "served").unwrap();
    Answer {
        container: answered.container,
        activation: record.activation_id,
        running: answered.running,
        served: served.value.as_str().unwrap().to_owned(),
    }
}

fn record(mesh: &mut World, pending: Option<Pending<Ending>>) -> ActivationRecord {
    match mesh.end("the activation ends", PATIENCE, pending).unwrap() {
        Ok(Invoked::Ended(record)) => (*record).clone(),
        other => panic!("the activation did not end with a record: {other:?}"),
    }
}

/// The record of an asynchronous activation.
fn stored(mesh: &mut World, at: usize, id: String) -> ActivationRecord {
    let record = mesh.begin(at, |node| async move {
        loop {
            match node.activation("guest", &id).await.unwrap() {
                Some(record) => return ActivationRecord::clone(&record),
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    });
    mesh.end("it has a record", PATIENCE, record).unwrap()
}

/// Slots of n1's containers that peers hold by lease, as n1 counts them.
fn slots_leased(mesh: &World) -> u32 {
    mesh.node(N1).unwrap().leases().granted.iter().map(|lease| lease.slots).sum()
}
