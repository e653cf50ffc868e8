//! Shipped scenarios on real agents. The simulator's tests play all of them.

use std::fs;

use embermesh_chaos::evidence::InjectedFault;
use embermesh_chaos::examples;
use embermesh_chaos::report::Findings;
use serde_json::Value;

use super::tool::{Tool, heal_bound};
use crate::support::expect_words;
use crate::support::swap::Swap;

#[test]
fn a_clock_beyond_its_bound_breaks_l1b_and_l3_which_histories_of_several_hosts_can_not_tell() {
    let (tool, _, said) = example("slow-clock");
    expect_words(
        &said,
        &["n2 gets a fault: clock", "n1 lets lease", "n2 breaks the promise", "left the protocol's assumptions"],
    );
    let grant = said.lines().find(|line| line.contains("n1 grants n2 lease")).unwrap();
    assert!(grant.contains("o--->|"), "{said}");
    let page = fs::read_to_string(tool.path("report/timeline.html")).unwrap();
    let parts = ["2 of them outside", "n2 ran 50 % slow", "class=story", "✕ violated at", "Latency", "Cold starts"];
    assert!(parts.map(|part| page.find(part).unwrap()).is_sorted());

    let history = |id: &str| fs::read_to_string(tool.path(&format!("report/history/{id}.history"))).unwrap();
    let on_own_host = |id: &str, text: String| tool.file(id, &text.replace("\"boot\":\"", &format!("\"boot\":\"{id}")));
    ["n1", "n2", "n3"].into_iter().for_each(|id| drop(on_own_host(id, history(id))));
    let said = tool.says(0, "check n1 n2 n3");
    let line = |name| said.lines().find(|line| line.starts_with(name)).unwrap();
    assert!(line("L3_").contains("no common clock") && line("L1_").contains("held"), "{said}");
    on_own_host("n4", history("n1").replace("\"n1", "\"n4"));
    expect_words(&tool.says(1, "check n1 n2 n3 n4"), &["A1_started_at_most_once: ", " ran at n"]);
}

#[test]
fn a_volume_loses_no_write_while_nodes_die_at_each_step_of_its_moves() {
    let (_, findings, said) = example("volumes");
    assert!(findings.checks.iter().any(|check| check.name.starts_with("V2_") && check.word() == "held"), "{said}");
}

#[test]
#[ignore = "needs a network of its own for a TCP service"]
fn no_single_service_runs_twice_and_no_write_is_lost_through_a_stop_power_cuts_and_reloads() {
    let (tool, findings, said) = example("failover");
    for promise in ["P5_", "V1_", "V2_"] {
        assert!(findings.checks.iter().any(|it| it.name.starts_with(promise) && it.word() == "held"), "{said}");
    }
    let history = |id| fs::read_to_string(tool.path(&format!("report/history/{id}.history"))).unwrap();
    let histories = ["n1", "n2", "n3"].map(history).concat();
    // On a busy host a seal may come so late that the node is back before its tenure is over.
    let is_long_cut = |fault: &&InjectedFault| fault.says.contains("(power)") && fault.to_ms - fault.from_ms > 9_000;
    for InjectedFault { nodes, .. } in findings.evidence.faults.iter().filter(is_long_cut) {
        assert!(histories.contains(&format!(r#""volume_taken":{{"giver":"{}"}}"#, nodes[0])), "{said}");
    }
}

/// Runs it, and expects exactly the violations that it names.
#[track_caller]
fn example(name: &str) -> (Tool, Findings, String) {
    let (tool, breaks) = (Tool::new(), examples::breaks(examples::named(name).unwrap()));
    tool.says(0, &format!("example {name} scenario.toml"));
    let run = format!("run --scenario scenario.toml --report report {}", heal_bound());
    let said = tool.says(i32::from(!breaks.is_empty()), &run);
    let findings = Findings::of(&tool.path("report")).unwrap();
    assert_eq!(
        Vec::from_iter(findings.checks.iter().filter(|check| check.fails()).map(|check| &check.name)),
        breaks,
        "{said}"
    );
    tool.expect_nothing_left();
    (tool, findings, said)
}

mod timed {
    use super::*;

    #[test]
    fn the_starter_scenario_kills_its_node_and_its_progress_says_so() {
        expect_words(&example("starter").2, &["struck at n2: kill n2", "3 of 3 faults struck"]);
    }
}

mod deep {
    use super::*;

    #[test]
    fn a_window_shorter_than_the_delay_loses_warmth() {
        expect_words(&example("late-veto").2, &["n2 vetoes round", "as committed", "a veto was sent and not counted"]);
    }

    #[test]
    fn services_that_outlive_their_agents_keep_their_limits_and_their_writes() {
        let (tool, findings, said) = example("restarts");
        for promise in ["P1_", "V2_"] {
            assert!(findings.checks.iter().any(|it| it.name.starts_with(promise) && it.word() == "held"), "{said}");
        }
        let history = |id| fs::read_to_string(tool.path(&format!("report/history/{id}.history"))).unwrap();
        assert!(["n1", "n2"].map(history).concat().to_lowercase().contains("adopting"));
    }

    #[test]
    fn a_lost_disk_with_one_copy_loses_202s() {
        expect_words(
            &example("lost-disk").2,
            &["with a 202", "lose the data folder", "has no record", "the only copy"],
        );
    }

    #[test]
    fn streams_that_lose_their_callers_and_containers_free_their_slots_and_never_look_whole() {
        let (_, findings, said) = example("streams");
        for promise in ["L9_", "A6_"] {
            assert!(
                findings.checks.iter().any(|check| check.name.starts_with(promise) && check.word() == "held"),
                "{said}"
            );
        }
    }

    #[test]
    #[ignore = "needs root, and a host without swap"]
    fn sleepers_break_no_promise_while_an_engine_stalls_and_a_node_is_killed() {
        let _swap = Swap::of(1024);
        let (_, findings, said) = example("sleepers");
        assert!(findings.figures.totals.iter().any(|it| it.name == "page_outs" && it.value > Some(0.0)), "{said}");
    }

    mod timed {
        use super::*;

        #[test]
        fn a_bad_network_and_a_fast_clock_fail_no_call() {
            assert_eq!(example("bad-network").1.evidence.faults.len(), 3);
        }

        #[test]
        fn requests_that_come_twice_or_lose_their_replies_run_once() {
            let (_, findings, _) = example("lost-replies");
            for situation in ["a granted request came again", "a run's request came again"] {
                assert!(findings.checks.iter().any(|check| check.met.get(situation) > Some(&0)), "{situation}");
            }
        }

        #[test]
        fn an_owner_that_is_killed_at_a_grant_has_not_replied() {
            let (tool, findings, _) = example("moments");
            assert!(
                findings.evidence.faults.iter().all(|fault| !fault.nodes.is_empty()),
                "{:?}",
                findings.evidence.faults
            );
            let [owner, holders @ ..] = ["n1", "n2", "n3"]
                .map(|id| fs::read_to_string(tool.path(&format!("report/history/{id}.history"))).unwrap());
            let before = owner.lines().take_while(|line| !line.contains("is killed between a grant"));
            let grant: Value =
                serde_json::from_str(before.filter(|line| line.contains("\"granted\"")).last().unwrap()).unwrap();
            let fence = &grant["what"]["granted"]["fence"];
            let is_known = |text: &String| {
                text.contains(&format!("{{\"epoch\":{},\"counter\":{}}}", fence["epoch"], fence["counter"]))
            };
            assert!(is_known(&owner) && !holders.iter().any(is_known), "{grant}");
        }

        #[test]
        fn servers_that_fail_hang_or_close_their_connections_are_avoided_and_replaced() {
            let (_, findings, said) = example("broken-servers");
            for promise in ["H2_", "H3_"] {
                assert!(findings.checks.iter().any(|it| it.name.starts_with(promise) && it.word() == "held"), "{said}");
            }
        }

        #[test]
        fn a_flood_fills_the_pool_and_gives_way_to_the_other_team() {
            let (_, findings, said) = example("full-pool");
            assert!(
                findings.checks.iter().any(|check| check.name.starts_with("Q1_") && check.word() == "held"),
                "{said}"
            );
        }

        #[test]
        fn limits_hold_while_their_home_is_killed() {
            let (_, findings, _) = example("limits");
            assert!(findings.checks.iter().any(|check| check.name.starts_with("P1_") && check.word() == "held"));
        }
    }
}
