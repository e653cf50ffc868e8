//! A schedule in every order of events. The chaos example `schedule` plays one on whole nodes.

use embermesh_sim::schedule_model::Bounds;

#[test]
fn on_one_two_and_three_nodes_a_tick_runs_at_most_once_and_none_is_missed_in_silence() {
    check(Bounds { nodes: 1, pairs: 0, readings: 5, crashes: 2 });
    [2, 3].into_iter().for_each(|nodes| check(Bounds { nodes, pairs: 1, readings: 2, crashes: 1 }));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "takes minutes: see CONTRIBUTING.md"]
    fn the_same_holds_for_a_schedule_with_more_ticks_or_pairs() {
        [2, 3].into_iter().for_each(|nodes| check(Bounds { nodes, pairs: 1, readings: 3, crashes: 1 }));
        check(Bounds { nodes: 3, pairs: 2, readings: 2, crashes: 0 });
    }
}

fn check(bounds: Bounds) {
    let report = bounds.check();
    println!("{bounds:?}: {report:?}");
    assert!(report.violation.is_none() && report.saw_takeover == (bounds.nodes > 1), "{report:?}");
}
