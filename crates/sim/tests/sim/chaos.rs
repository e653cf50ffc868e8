//! The scenarios that ship with `embermesh chaos`, in the simulator.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;

use embermesh_chaos::checks::Check;
use embermesh_chaos::fault::Kind;
use embermesh_chaos::report::{Findings, Report};
use embermesh_chaos::scenario::{Scenario, Span};
use embermesh_chaos::{examples, generate};

use crate::examples::{longest_delay_ms, play_scenario, play_with};

#[test]
fn each_example_breaks_what_it_says_with_a_short_counterexample_and_together_they_meet_every_situation() {
    let (mut guarded, mut met) = (BTreeSet::new(), BTreeSet::new());
    for (name, text) in examples::ALL {
        let (_, findings) = play(name, &[]);
        let broken: Vec<_> = findings.checks.iter().filter(|check| check.fails()).collect();
        assert_eq!(
            Vec::from_iter(broken.iter().map(|check| &check.name)),
            examples::breaks(text),
            "{name}: {broken:?}"
        );
        for Check { counterexample: steps, .. } in broken {
            assert!((4..=14).contains(&steps.len()) && steps.is_sorted_by_key(|step| step.at_ms), "{name}: {steps:#?}");
            assert!(steps.iter().any(|step| step.says.starts_with("gets a fault")), "{name}: {steps:#?}");
        }
        for (situation, times) in findings.checks.into_iter().flat_map(|check| check.met) {
            met.extend((times > 0).then(|| situation.clone()));
            guarded.insert(situation);
        }
    }
    assert_eq!(&guarded - &met, BTreeSet::new());
}

#[test]
fn volumes_fail_over_and_single_services_run_once_on_three_to_five_nodes() {
    fail_over(1..4);
}

fn fail_over(seeds: Range<u64>) {
    for seed in seeds {
        let nodes = (3 + seed % 3).to_string();
        let (report, Findings { checks, .. }) =
            play("failover", &[("seed", &seed.to_string()), ("mesh.nodes", &nodes)]);
        assert!(!checks[0].fails(), "seed {seed}: {:?}", checks[0]);
        for promise in ["P5_", "V1_", "V2_"] {
            assert!(
                checks.iter().any(|it| it.name.starts_with(promise) && it.word() == "held"),
                "seed {seed}: {promise}"
            );
        }
        let histories = fs::read_dir(report.folder().join("history")).unwrap();
        let histories = String::from_iter(histories.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()));
        for giver in ["n1", "n2"] {
            assert!(histories.contains(&format!(r#""volume_taken":{{"giver":"{giver}"}}"#)), "seed {seed}: {giver}");
        }
    }
}

#[test]
fn sleepers_save_cold_starts_and_break_no_promise_with_either_engine() {
    for engine in ["process", "docker"] {
        let [with, without] = ["300MiB", "0"].map(|swap| {
            let (_, findings) = play("sleepers", &[("mesh.engine", engine), ("mesh.swap", swap)]);
            assert!(!findings.checks.iter().any(|check| check.fails()), "{engine}, {swap}");
            let figure = |name| findings.figures.totals.iter().find(|it| it.name == name).unwrap().value.unwrap();
            (figure("page_outs"), figure("cold_starts"))
        });
        assert!(with.0 > 0.0 && without.0 == 0.0 && with.1 < without.1, "{engine}: {with:?}, {without:?}");
    }
}

#[test]
fn the_containers_of_a_memory_fault_really_hold_its_memory() {
    let scenario = "
        duration = '8s'
        mesh.nodes = 2
        faults = [{kind = 'memory', at = '1s', for = '1s', nodes = ['n1'], memory = '128MiB'}]
    ";
    let (report, _) = play_scenario(None, &Scenario::parse(scenario).unwrap());
    let history = fs::read_to_string(report.folder().join("history/n1.history")).unwrap();
    let records = history.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let charges = BTreeSet::from_iter(records.filter_map(|record| record["what"]["charged"]["charge_mb"].as_u64()));
    // A paused container is charged what it holds.
    assert!(charges.range(100..128).next().is_some(), "{charges:?}");
}

#[test]
fn within_the_protocols_assumptions_those_examples_break_nothing() {
    for (name, key, value) in [
        ("slow-clock", "faults.1.ppm", "-10000"),
        ("late-veto", "protocol.window", "600ms"),
        ("lost-disk", "journal.copies", "2"),
    ] {
        let (_, findings) = play(name, &[(key, value)]);
        assert!(!findings.checks[0].fails(), "{name}: {:?}", findings.checks[0]);
    }
}

#[test]
fn a_limit_that_is_never_put_to_the_test_is_not_exercised() {
    let changes = [("faults", "[]"), ("duration", "2s"), ("workload.limits.invocations_per_minute", "1000")];
    let (_, Findings { checks, .. }) = play("split-limits", &changes);
    let word = |name| checks.iter().find(|check| check.name.starts_with(name)).unwrap().word();
    assert_eq!(["P2_", "P3_", "P4_"].map(word), ["not exercised"; 3]);
}

#[test]
fn healthy_nodes_serve_beside_each_kind_of_sick_node() {
    serve_beside_sick_nodes(0..1);
}

fn serve_beside_sick_nodes(seeds: Range<u64>) {
    for seed in seeds {
        let mut calm = Scenario::calm(Span::ms(110_000), seed);
        (calm.mesh.nodes, calm.mesh.secured, calm.workload.rate) = (3 + seed as u32 % 3, seed == 3, 8.0);
        let (_, Findings { checks, .. }) = play_scenario(None, &generate::scenario(calm, &[Kind::Sick], false));
        assert!(!checks[0].fails(), "seed {seed}: {:?}", checks[0]);
        assert_eq!(checks.iter().find(|check| check.name.starts_with("H1_")).unwrap().word(), "held");
    }
}

#[test]
fn a_fault_that_never_strikes_comes_first_and_is_no_pass() {
    for (fault, why) in [
        ("kind = 'kill', on = 'grant'", "that moment never came"),
        ("kind = 'message', how = 'drop', messages = ['recall']", "it hit no message"),
        ("kind = 'intent'", "no container was warm"),
        ("kind = 'engine', how = 'kill'", "no container was running"),
    ] {
        // All containers are at n1. The other fault hits messages at the same time.
        let busy = "{kind = 'message', how = 'duplicate', at = '0s', for = '2s'}";
        let faults = format!("[{{{fault}, at = '1s', for = '1s', nodes = ['n2']}}, {busy}]");
        let (_, findings) = play("lease-time", &[("workload.rate", "2"), ("faults", &faults)]);
        let first = &findings.checks[0];
        assert!(first.is_inconclusive() && first.seen.ends_with(why), "{first:?}");
        assert!(!findings.checks[1].fails() && !findings.page().contains("<b class=held>"), "{:?}", findings.checks[1]);
    }
}

#[test]
fn a_fault_whose_moment_comes_after_its_end_still_strikes() {
    let faults = "[{kind = 'kill', on = 'grant', at = '0s', for = '1ms', nodes = ['n1']}]";
    let (_, findings) = play("lease-time", &[("faults", faults)]);
    assert!(!findings.checks[0].fails(), "{:?}", findings.checks[0]);
    assert!(findings.evidence.faults[0].from_ms > 1);
}

#[test]
fn a_backlog_that_is_worked_off_breaks_no_promise() {
    let Findings { checks, evidence, .. } = with_jobs_of(1_500);
    assert!(!checks[0].fails(), "{:?}", checks[0]);
    assert!(evidence.run.at_rest_ms > Some(evidence.run.calls_ended_ms + 40_000), "{:?}", evidence.run);
}

#[test]
fn a_backlog_that_outlasts_the_run_is_inconclusive_and_not_lost() {
    let Findings { checks, .. } = with_jobs_of(10_000);
    assert!(!checks.iter().any(Check::is_violated), "{:?}", checks[0]);
    for promise in ["A5_", "L7_"] {
        assert!(checks.iter().any(|check| check.name.starts_with(promise) && check.is_inconclusive()), "{promise}");
    }
}

#[test]
fn a_backlog_of_blocking_calls_after_a_fault_is_no_violation() {
    let changes = [
        ("workload.actions.1.ms", "[4000, 4000]"),
        ("workload.rate", "4"),
        ("workload.blocking", "1"),
        ("faults.1.at", "8s"),
        ("duration", "10s"),
    ];
    let (_, Findings { checks, .. }) = play("lease-time", &changes);
    assert!(checks[0].is_inconclusive() && !checks.iter().any(Check::is_violated), "{:?}", checks[0]);
}

/// Two jobs a second for one container, without a fault.
fn with_jobs_of(ms: u64) -> Findings {
    let job = format!("{{name = 'job', ms = [{ms}, {ms}], instances = 1, called_at = ['n1']}}");
    let text = format!("duration = '10s'\nmesh.nodes = 2\nworkload = {{rate = 2, blocking = 0, actions = [{job}]}}");
    play_scenario(None, &Scenario::parse(&text).unwrap()).1
}

#[test]
fn a_seed_replays_byte_for_byte() {
    let [first, again, other] = ["1", "1", "2"].map(|seed| {
        let (report, _) = play("starter", &[("seed", seed)]);
        ["history/n2.history", "requests.jsonl", "figures.csv"]
            .map(|file| fs::read(report.folder().join(file)).unwrap())
    });
    assert!(first == again && first != other);
}

#[test]
fn an_action_that_fits_no_node_starves_although_the_views_converge() {
    let (_, findings) = play(
        "lease-time",
        &[("mesh.memory", "256MiB"), ("workload.rate", "1"), ("workload.actions.1.memory_mb", "512")],
    );
    let word = |name| findings.checks.iter().find(|check| check.name == name).unwrap().word();
    assert_eq!(
        ["no action starves", "G3_views_converge", "Q1_fair_share"].map(word),
        ["VIOLATED", "held", "not exercised"]
    );
}

#[test]
fn the_figures_of_a_trace_of_three_calls_are_those_that_the_settings_give() {
    let trace = tempfile::NamedTempFile::new().unwrap();
    fs::write(&trace, "at_ms,action,ms,node,blocking\n0,a1,0,n2,true\n1000,a1,2000,n1,true\n5000,a1,0,n2,true")
        .unwrap();
    let path = trace.path().to_str().unwrap();
    let changes = [
        ("workload.trace", path),
        ("protocol.vetoes", "false"),
        ("protocol.pause_grace", "1200ms"),
        ("protocol.idle_timeout", "4s"),
        // A harmless fault, whose end times the probe.
        ("faults", "[{kind = 'clock', at = '1s', for = '4100ms', nodes = ['n2'], ppm = 1}]"),
        ("duration", "6s"),
    ];
    let (_, Findings { figures, .. }) = play("late-veto", &changes);
    // The fourth run is the probe, which finds the third one's lease.
    for (name, value) in [
        ("calls", 3.0),
        ("cold_starts", 1.0),
        ("intents_committed", 1.0),
        ("intents_vetoed", 0.0),
        ("cold_share", 0.25),
        ("local_share", 0.25),
        ("resumed_share", 0.25),
        ("leased_share", 0.25),
    ] {
        assert_eq!(figures.get(name), Some(value), "{name}");
    }
    // It holds 8 MB, and has 12 MB of headroom except in its pause of half a second.
    assert!(
        (19.0..19.6).contains(&figures.get("memory_mb").unwrap())
            && (2000.0..2010.0).contains(&figures.get("p99_ms").unwrap()),
        "{figures:?}"
    );
}

#[test]
fn stalled_readers_delay_no_lease_veto_or_other_stream() {
    let (_, findings) = play("stalled-readers", &[]);
    // A pause, a resume, and the round trips of a lease and a run.
    let delays_ms = ["feed", "quick"].map(|action| longest_delay_ms(&findings, action));
    assert!(delays_ms.iter().all(|ms| *ms <= 50), "{delays_ms:?}");
    let [leases, vetoed, lost] =
        ["leases_granted", "intents_vetoed", "lost_warmth"].map(|name| findings.figures.get(name).unwrap());
    assert!(leases > 20.0 && vetoed > 0.0 && lost == 0.0, "{:?}", findings.figures.totals);
}

fn play(name: &str, changes: &[(&str, &str)]) -> (Report, Findings) {
    play_with(None, name, changes)
}

mod deep {
    use super::*;

    #[test]
    fn healthy_nodes_serve_beside_sick_nodes_in_more_seeds() {
        serve_beside_sick_nodes(1..6);
    }

    #[test]
    fn volumes_fail_over_in_more_seeds() {
        fail_over(4..24);
    }
}
