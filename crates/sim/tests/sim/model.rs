//! Ring 1: the checked model.

use std::sync::Mutex;
use std::thread;

use embermesh_sim::model::{Goal, Mesh, Paths, Setting};

/// More than any small configuration has. Unlike a time limit, it gives the same verdict on a busy machine.
const MOST_STATES: usize = 20_000_000;

/// Checks the liveness of R5, L7 and A4. Each quiescent state is checked for unfinished work, so it is enough that
/// every path reaches one. The search also checks the invariants in every state.
#[test]
fn every_path_of_the_quick_configurations_keeps_every_invariant_and_ends_where_all_is_quiet() {
    walk_all_paths(quick());
}

#[test]
fn every_path_with_streams_does_so_too() {
    walk_all_paths(Setting::with_streams());
}

#[test]
fn every_path_with_growth_does_so_too() {
    walk_all_paths(Setting::with_growth());
}

#[test]
fn every_path_with_offers_does_so_too() {
    walk_all_paths(Setting::with_offers());
}

/// Each kind of fault with one peer. Two peers get none.
fn quick() -> Vec<Setting> {
    let is_quick = |setting: &Setting| {
        let faults = &setting.faults;
        faults.repeat + faults.stall + faults.operator + faults.run + faults.stale + faults.lose + faults.crash == 0
    };
    Setting::prompt().into_iter().filter(is_quick).chain(Setting::small().into_iter().take(12)).collect()
}

fn walk_all_paths(settings: Vec<Setting>) {
    // Start the largest first, so that none is left running alone at the end.
    let waiting = Mutex::new(settings.into_iter());
    let failures = Mutex::new(Vec::new());
    let next = || waiting.lock().unwrap().next_back();
    let walk = || {
        while let Some(setting) = next() {
            let name = setting.name;
            match Mesh::new(setting).paths(MOST_STATES) {
                Paths::End { states, missing } if missing.is_empty() => {
                    println!("{name}: all paths end, {states} states")
                }
                other => failures.lock().unwrap().push(format!("{name}: {other:#?}")),
            }
        }
    };
    thread::scope(|scope| [(); 2].map(|()| scope.spawn(walk)).map(|walker| walker.join().unwrap()));
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn the_reductions_explore_fewer_states_and_reach_the_same_goals() {
    compare_reductions(Setting::small().into_iter().take(3));
}

fn compare_reductions(settings: impl Iterator<Item = Setting>) {
    for setting in settings {
        let name = setting.name;
        let unreduced = Mesh::new(Setting { unreduced: true, ..setting.clone() }).check(MOST_STATES, 2);
        let reduced = Mesh::new(setting).check(MOST_STATES, 2);
        println!("{name}: {} different states, of {}", reduced.unique, unreduced.unique);
        assert!(unreduced.complete && reduced.complete, "{name}: {unreduced:#?} {reduced:#?}");
        assert_eq!(unreduced.reached, reduced.reached, "{name}");
        assert!(reduced.unique < unreduced.unique, "{name}: the reductions save no state");
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "takes minutes: see CONTRIBUTING.md"]
    fn every_state_of_all_configurations_keeps_every_invariant() {
        check(
            Setting::small()
                .into_iter()
                .chain(Setting::prompt())
                .chain(Setting::with_streams())
                .chain(Setting::with_growth())
                .chain(Setting::with_offers())
                .chain(Setting::large()),
        );
    }
}

/// A run that proves nothing must not pass for proof.
#[test]
fn a_configuration_that_misses_a_goal_or_has_too_many_states_fails() {
    let [calm, ..] = &Setting::small()[..] else { panic!("there are none") };
    // Nothing fails in it.
    let blind = Setting { name: "blind", expects: &[Goal::Grant, Goal::NotBegun], ..calm.clone() };
    let failure = failure_of(blind, MOST_STATES, 1);
    assert_eq!(failure.as_deref(), Some("blind: never reached [NotBegun], so it proves nothing"));
    let large = Setting { name: "large", ..calm.clone() };
    let failure = failure_of(large, 10, 1);
    assert_eq!(failure.as_deref(), Some("large: not done after 10 states"));
    assert_eq!(failure_of(calm.clone(), MOST_STATES, 1), None);
}

fn check(settings: impl Iterator<Item = Setting>) {
    let only = std::env::var("EMBERMESH_MODEL").unwrap_or_default();
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let most_states = number("EMBERMESH_MODEL_STATES").unwrap_or(100 * MOST_STATES);
    let threads = number("EMBERMESH_MODEL_THREADS").unwrap_or(2);
    let settings: Vec<_> = settings.filter(|s| s.name.contains(&only)).collect();
    let is_whole_name = settings.iter().any(|s| s.name == only);
    let settings = settings.into_iter().filter(|s| !is_whole_name || s.name == only);
    let failures: Vec<_> = settings.filter_map(|setting| failure_of(setting, most_states, threads)).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Checks a configuration. Describes any violation, missed goal or excess of states.
fn failure_of(setting: Setting, most_states: usize, threads: usize) -> Option<String> {
    let name = setting.name;
    let report = Mesh::new(setting).check(most_states, threads);
    println!(
        "{name}: {} states, {} different, depth {}, {:.1} s",
        report.states,
        report.unique,
        report.depth,
        report.took.as_secs_f64()
    );
    if let Some((violation, path)) = report.violation {
        return Some(format!("{name}: {violation}\n{path:#?}"));
    }
    if !report.complete {
        return Some(format!("{name}: not done after {most_states} states"));
    }
    let missing = report.missing;
    (!missing.is_empty()).then(|| format!("{name}: never reached {missing:?}, so it proves nothing"))
}

mod deep {
    use super::*;

    #[test]
    fn every_path_of_the_other_small_and_prompt_configurations_does_so_too() {
        let (mut others, quick) = ([Setting::prompt(), Setting::small()].concat(), quick());
        others.retain(|setting| quick.iter().all(|quick| quick.name != setting.name));
        assert_eq!(others.len() + quick.len(), 39, "docs/internals/testing.md gives their number");
        walk_all_paths(others);
    }

    #[test]
    fn the_reductions_reach_the_same_goals_under_each_kind_of_fault() {
        // One fault of most kinds, and two peers. The other configurations take longer and exercise no further rule.
        let small = Setting::small().into_iter().take(8).skip(3).filter(|setting| setting.faults.lose < 2);
        compare_reductions(small.chain(Setting::prompt().into_iter().take(6)));
    }
}
