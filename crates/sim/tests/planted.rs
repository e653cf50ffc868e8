//! Whole nodes with planted bugs: the simulator must catch them and shrink the failing plans.
//!
//! `cargo test --workspace --test planted -- --nocapture` prints what was seen after how many
//! seeds, as a table. Bugs that need rarer orders of events are the gate's (tests/gate.rs).
#![allow(clippy::unwrap_used)]

#[path = "sim/examples.rs"]
mod examples;
#[path = "sim/scenarios/trust_rules.rs"]
mod trust_rules;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use embermesh_chaos::scenario::Scenario;
use embermesh_core::mutations::{Mutation, set};
use embermesh_sim::simulator::{Campaign, Mode};

/// How many seeds are tried before a bug counts as missed.
const SEEDS: u64 = 40;

const SEEN: [&str; 5] =
    ["RunTwice", "DuplicateTakesTwoSlots", "VetoIgnored", "RestartForgetsEpoch", "PromisedBeforeDisk"];

fn campaign(mutation: &str) -> Campaign {
    Campaign {
        program: PathBuf::from(env!("CARGO_BIN_EXE_embermesh-sim")),
        mode: Mode::Safety,
        nodes: None,
        length: Duration::from_secs(12),
        jobs: std::thread::available_parallelism().map_or(1, usize::from),
        enough: 1,
        mutation: Some(mutation.to_owned()),
    }
}

#[test]
fn planted_bugs_are_seen_in_whole_nodes_and_made_small() {
    let mut blind = Vec::new();
    println!("| planted bug | simulation |\n| --- | --- |");
    for mutation in SEEN {
        let summary = campaign(mutation).run(0..SEEDS, None, |_, _, _| {}).unwrap();
        match summary.failures.first_key_value() {
            Some((seed, violation)) => {
                let by = violation.split(':').next().unwrap_or_default();
                println!("| {mutation} | {by} (seed {seed}, {} played) |", summary.seeds);
            }
            None => blind.push(mutation),
        }
    }
    assert!(blind.is_empty(), "nothing is seen of {blind:?} in {SEEDS} seeds");
}

#[test]
fn seeds_with_a_schedule_see_a_miss_that_it_does_not_show() {
    let summary = campaign("MissInSilence").run(SEEDS..140, None, |_, _, _| {}).unwrap();
    assert!(summary.failures.values().any(|violation| violation.starts_with("T2_no_silent_miss")), "{summary:?}");
}

#[test]
fn a_failing_seed_is_made_small_and_still_fails_the_same_way() {
    let campaign = campaign(SEEN[0]);
    let summary = campaign.run(0..SEEDS, None, |_, _, _| {}).unwrap();
    let (seed, violation) = summary.failures.first_key_value().unwrap();
    let failure = campaign.minimise(*seed, violation).unwrap();
    assert!(failure.only.len() < failure.of / 2, "{failure:?}");
    let again = campaign.run_seed(*seed, Some(&failure.only), None).unwrap();
    assert_eq!(again.violation.as_ref(), Some(&failure.violation));
    assert!(campaign.reproduction(*seed, Some(&failure.only)).contains("--only"));
}

#[test]
fn the_program_makes_a_failure_small_tells_how_to_play_it_again_and_writes_a_time_line_that_can_be_read() {
    // Any 202 shows this bug, so a few short runs shrink its plan.
    const BUG: &str = "PromisedBeforeDisk";
    let campaign = Campaign { length: Duration::from_secs(4), ..campaign(BUG) };
    let summary = campaign.run(0..SEEDS, None, |_, _, _| {}).unwrap();
    let (seed, _) = summary.failures.first_key_value().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let range = format!("{seed}..{}", seed + 1);
    let output = Command::new(&campaign.program)
        .args(["--seeds", &range, "--seconds", "4", "--mutation", BUG, "--out"])
        .arg(folder.path())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{said}");
    let after = |what: &str| said.lines().find_map(|line| line.strip_prefix(what)).unwrap_or_else(|| panic!("{said}"));
    assert!(after("reproduce: ").contains(&format!("--seed {seed} --mode safety")), "{said}");
    assert!(said.contains(&format!("seed {seed}, Safety mode: ")), "what the seed decided: {said}");
    let summary = said.lines().find(|line| line.contains(" events are left after ")).unwrap();
    let numbers: Vec<usize> = summary.split(' ').filter_map(|word| word.parse().ok()).collect();
    assert!(numbers[0] < numbers[1] / 2 && after("reproduce: ").contains("--only"), "{said}");
    let path = after("time line: ");
    assert!(path.starts_with(folder.path().to_str().unwrap()), "{path}");

    let lines = std::fs::read_to_string(path).unwrap();
    let lines: Vec<&str> = lines.lines().collect();
    assert!(lines[0].contains(&format!("seed {seed}, Safety mode: ")), "{}", lines[0]);
    assert!(
        ["VIOLATION", summary.split(": ").nth(1).unwrap()].iter().all(|words| lines.last().unwrap().contains(words)),
        "{:?}",
        lines.last()
    );
    assert!(lines.len() < 3_000, "{} lines", lines.len());
    let longest = lines.iter().map(|line| line.len()).max();
    assert!(longest < Some(600), "a line of {longest:?} bytes");
}

#[test]
fn the_scenario_of_streams_catches_each_of_their_bugs_by_name() {
    for (bug, promise) in [
        ("HangUpUnnoticed", "L9_"),
        ("SilentOriginKept", "L9_"),
        ("StreamOutlastsGrace", "R9_"),
        ("PausedUnderStream", "R1_"),
        ("StreamLosesSlot", "L0_"),
        ("BrokenBodyEnds", "A6_"),
    ] {
        let (_, findings) = examples::play_with(Some(bug), "streams", &[]);
        let broken =
            Vec::from_iter(findings.checks.iter().filter(|check| check.is_violated()).map(|check| &check.name));
        println!("| {bug} | {broken:?} |");
        assert!(broken.iter().any(|name| name.starts_with(promise)), "{bug} breaks only {broken:?}");
    }
}

#[test]
fn calls_at_healthy_nodes_fail_if_a_heartbeat_is_enough_or_no_peer_relays() {
    for bug in Mutation::FITNESS {
        let (_, findings) = examples::play_with(Some(&format!("{bug:?}")), "sick-node", &[]);
        let promise = findings.checks.iter().find(|check| check.name.starts_with("H1_")).unwrap();
        assert!(promise.is_violated(), "{bug:?}: {promise:?}");
    }
}

#[test]
fn the_scenario_of_broken_servers_catches_one_that_is_not_noticed_or_not_removed() {
    for (bug, name) in [("BrokenServerUnnoticed", "H2_"), ("UnreadyStays", "H3_")] {
        let (_, findings) = examples::play_with(Some(bug), "broken-servers", &[]);
        let promise = findings.checks.iter().find(|check| check.name.starts_with(name)).unwrap();
        assert!(promise.is_violated(), "{bug}: {promise:?}");
    }
}

#[test]
fn the_scenario_of_volumes_catches_a_second_writer_a_stale_copy_and_an_empty_folder() {
    let loses_writes = |bug, scenario: &Scenario| {
        let (_, findings) = examples::play_scenario(bug, scenario);
        findings.checks.iter().any(|check| check.name.starts_with("V2_") && check.is_violated())
    };
    let shipped = Scenario::parse(embermesh_chaos::examples::named("volumes").unwrap()).unwrap();
    // A write has to fall between a move's last two copies, or before its gift arrives.
    for bug in ["GiverStillStarts", "GivesStaleCopy"] {
        assert!((1..=5).any(|seed| loses_writes(Some(bug), &Scenario { seed, ..shipped.clone() })), "{bug}");
    }
    // The copy is lost too, since its newer files would keep the empty folder from being served.
    let wiped = r#"duration = "8s"
        mesh.nodes = 3
        workload = {rate = 5, actions = [{name = "counter", volume = {}}]}
        faults = [
            {kind = "wipe", at = "3s", for = "1s", nodes = ["n1"]},
            {kind = "wipe", at = "3s", for = "1s", nodes = ["n2"]},
        ]"#;
    let wiped = Scenario::parse(wiped).unwrap();
    assert!(loses_writes(Some("MakesMissingFolder"), &wiped) && !loses_writes(None, &wiped));
}

#[test]
fn the_scenario_of_a_failover_catches_a_keeper_that_never_freezes_and_an_answer_under_a_seal() {
    let breaks = |bug, changes: &[(&str, &str)], promise| {
        let (_, findings) = examples::play_with(Some(bug), "failover", changes);
        findings.checks.iter().any(|check| check.name.starts_with(promise) && check.is_violated())
    };
    assert!(breaks("KeeperLeaseNeverEnds", &[], "P5_"));
    // The power has to fail between a write and the next copy.
    let cut = "{kind = 'kill', how = 'power', at = '12s', for = '10s', nodes = ['n1']}";
    assert!((1..=5).any(|seed| breaks("AnswersUnderSeal", &[("seed", &seed.to_string()), ("faults.2", cut)], "V2_")));
}

#[test]
fn the_scenario_of_restarts_catches_a_container_that_serves_although_its_place_is_taken() {
    let (_, findings) = examples::play_with(Some("AdoptedOnOldPermit"), "restarts", &[]);
    assert!(findings.checks.iter().any(|check| check.name.starts_with("P1_") && check.is_violated()));
}

#[test]
fn stalled_readers_delay_the_streams_that_share_their_window() {
    let (_, findings) = examples::play_with(Some("StreamsShareWindow"), "stalled-readers", &[]);
    assert!(examples::longest_delay_ms(&findings, "feed") > 1_000);
}

/// The other tests here plant their bugs in child processes, so this one has the switch to itself.
#[test]
fn each_rule_of_a_secured_mesh_sees_its_planted_bug() {
    let see = |mutation, story: fn() -> trust_rules::Verdict, expected| {
        set(Some(mutation));
        let broken = story().expect_err("the bug was not seen");
        println!("| {mutation:?} | {broken} |");
        assert!(broken.contains(expected));
    };
    see(Mutation::WrongCertificate, trust_rules::a_member_speaks_only_for_itself, "Reserve as n3");
    see(Mutation::DatagramReplayed, trust_rules::a_datagram_is_accepted_once, "reached gossip");
    see(Mutation::TokenUsedTwice, trust_rules::a_token_admits_one_node, "Ok(()), Ok(())");
    see(Mutation::EjectedServed, trust_rules::an_ejected_node_is_not_served, "still served");
    set(None);
}
