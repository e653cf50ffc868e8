//! A volume in every order of events. The chaos example `volumes` moves one between whole nodes.

use embermesh_sim::failover_model;
use embermesh_sim::volume_model::Bounds;

#[test]
fn a_volume_has_one_writer_and_loses_no_write_whichever_node_fails_at_whichever_step() {
    check(Bounds { nodes: 2, writes: 2, copies: 3, lost_disks: 1, may_recover: false });
    check(Bounds { nodes: 3, writes: 1, copies: 2, lost_disks: 1, may_recover: true });
}

#[test]
fn a_volume_that_fails_over_has_one_writer_and_loses_no_acknowledged_write() {
    check_failovers(0..300);
}

mod deep {
    #[test]
    #[ignore = "takes minutes: see CONTRIBUTING.md"]
    fn the_same_holds_for_many_more_seeds() {
        super::check_failovers(300..10_000);
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "takes minutes: see CONTRIBUTING.md"]
    fn the_same_holds_for_a_volume_with_more_copies() {
        check(Bounds { nodes: 3, writes: 2, copies: 3, lost_disks: 1, may_recover: true });
    }
}

fn check_failovers(seeds: std::ops::Range<u64>) {
    let runs = seeds.end - seeds.start;
    let report = failover_model::check(seeds);
    println!("{report:?}");
    assert!(report.violation.is_none() && report.failovers > runs / 5 && report.acknowledged > runs, "{report:?}");
}

fn check(bounds: Bounds) {
    let report = bounds.check();
    println!("{bounds:?}: {report:?}");
    assert!(report.violation.is_none() && report.saw_move, "{report:?}");
}
