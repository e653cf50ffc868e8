//! The scale simulation, small: its shape, so that the tables of docs/internals/testing.md can't rot unseen.

use embermesh_sim::scale::baseline::{Comparison, Cost, azure, loads};
use embermesh_sim::scale::busy::{App, Clients, FUNCTION, LIMITED, QUEUEING, ROOMY, UNEQUAL, Work};
use embermesh_sim::scale::gossip::spread_alone;
use embermesh_sim::scale::settling::Outcome;
use embermesh_sim::scale::yardstick::{Part, Runs};
use embermesh_sim::scale::{Load, Report, Setting, Sharing, run};

#[test]
fn forty_nodes_share_what_is_warm_and_know_of_it_soon() {
    let setting = Setting { warm_up_s: 12, seconds: 8, ..Setting::new(40, 800, 1) };
    let report = run(&setting);
    println!("{report}");
    assert_eq!(report, run(&setting), "one seed decides everything");
    assert!(report.arrived > 300, "{report}");
    assert_eq!(report.answered + report.refused + report.indeterminate, report.arrived, "{report}");
    assert_eq!((report.refused, report.indeterminate), (0, 0), "{report}");
    assert!(report.spread.took_ms(990) < 1_000.0, "known to all after {} ms", report.spread.took_ms(990));
    assert!(
        report.local_miss_share() > 0.3,
        "{} of the calls found nothing warm at their own node",
        report.local_miss_share()
    );
    assert!(report.cold_share() < 0.1, "{} cold starts for each activation", report.cold_share());
    assert!(report.denied_share() < 0.5, "{} of the Reserves for a free slot were denied", report.denied_share());
    assert!(report.messages_each() < 10.0, "{} messages for each activation", report.messages_each());
}

#[test]
fn neighbouring_seeds_give_different_loads() {
    let waits =
        |seed| Cost::simulated(2, Load::Steady { busy: 0.5 }, Sharing::PerfectPool, 10, seed..seed + 1).waited_us;
    assert_ne!(waits(2), waits(3));
}

/// Measured of chitchat itself: 240 ms at 10 nodes, 430 ms at 100 (p50, a value known to all; docs/internals/testing.md).
#[test]
fn gossip_takes_as_long_as_it_does_in_chitchat() {
    for (members, median) in [(10, 240.0), (100, 430.0)] {
        let spread = spread_alone(members, 10, 1);
        let took = spread.took_ms(500);
        assert!((took / median - 1.0f64).abs() < 0.15, "{took} ms among {members}, chitchat took {median} ms");
    }
}

#[test]
fn calls_in_turn_share_one_container_and_wait_for_no_more_than_a_lease() {
    for nodes in [2, 3, 5, 10] {
        for load in loads(nodes) {
            let Load::Turns { pause_us } = load else { continue };
            let mesh = Cost::simulated(nodes, load, Sharing::Mesh, 60, 1..2);
            assert_eq!((mesh.started, mesh.failed), (1, 0), "{load}, {nodes} nodes");
            let resume_us = if pause_us > 10_000_000 { 15_000 } else { 0 };
            assert!(mesh.waited_us[1..].iter().all(|us| *us < 2_000 + resume_us), "{load}: {mesh:?}");
        }
    }
}

/// Holds a row of docs/internals/testing.md to its limits, over fewer seeds.
fn within(nodes: usize, load: Load, seeds: u64, most_started: f64) -> Comparison {
    let compared = Comparison::simulated(nodes, load, 60, 1..1 + seeds);
    let row = compared.row(load);
    assert!(compared.started() <= most_started && compared.memory() <= 1.25, "{row}");
    assert!(compared.p99().is_some_and(|ratio| ratio <= 1.5) && compared.mesh.failed == 0, "{row}");
    compared
}

#[test]
fn a_herd_that_fits_into_one_container_starts_one() {
    within(10, Load::Herd { calls: 100, slots: 100, start_us: 300_000 }, 4, 1.0);
}

/// Herds vary widely, so fewer seeds would flatter the mesh.
#[test]
fn a_herd_of_first_calls_starts_at_most_three_tenths_more_than_a_perfect_pool() {
    for start_us in [300_000, 1_200_000] {
        let load = Load::Herd { calls: 1, slots: 1, start_us };
        let compared = Comparison::simulated(10, load, 10, 1..101);
        assert!(compared.started() <= 1.3, "{}", compared.row(load));
    }
}

/// Three nodes of 1 GiB.
fn full(load: Load) -> Report {
    run(&Setting { load, memory_mb: Some(1_024), packs_gossip: false, seconds: 120, ..Setting::new(3, 0, 1) })
}

#[test]
fn a_mesh_with_more_functions_than_memory_evicts_and_refuses_nothing() {
    let report = full(Load::Zipf { actions: 2_000, calls_per_s: 10 });
    assert!(report.evicted > 100 && report.answered == report.arrived, "{report}");
}

#[test]
fn a_light_namespace_beside_a_flood_waits_for_no_more_than_a_run_and_a_start() {
    let report = full(Load::Flood { actions: 6, calls_per_s: 6 });
    assert!(report.arrived > 20 && report.answered == report.arrived, "{report}");
    assert!(report.waited_us.iter().all(|us| *us <= 5_450_000), "{report}");
}

#[test]
fn two_nodes_that_contend_for_one_slot_share_it_at_first_and_then_have_one_each() {
    let after = |seconds| Cost::simulated(2, Load::Contention, Sharing::Mesh, seconds, 1..2);
    assert_eq!(after(4).started, 1);
    let later = after(60);
    assert_eq!((later.started, later.waited_us.last()), (2, Some(&0)));
}

#[test]
fn three_nodes_meet_a_rush_about_as_well_as_one_with_all_the_memory() {
    for start_us in [2_000_000, 20_000_000] {
        let [mesh, one] = [Sharing::Mesh, Sharing::PerfectPool].map(|sharing| Runs::rush(sharing, start_us, 1..9));
        assert!(mesh.slowest_s() <= 1.2 * one.slowest_s(), "{} s beside {} s", mesh.slowest_s(), one.slowest_s());
        assert!(mesh.unused_share() <= 0.05 && mesh.started() <= 1.1 * one.started());
    }
}

#[test]
fn offers_save_a_quarter_of_the_waiting_on_unequal_nodes_of_which_one_joins_late() {
    let [with, without] = [true, false].map(|vetoes| Runs::late_node(vetoes, 1..9).waited_s(None));
    assert!(with <= 0.75 * without, "{with} s beside {without} s");
}

#[test]
fn a_load_that_fits_settles_after_any_upset_whether_use_or_limits_are_charged() {
    for seed in 0..24 {
        for charges_use in [true, false] {
            let outcome = Outcome::of(seed, 80, charges_use);
            assert!(outcome.has_settled(), "seed {seed}, charges use: {charges_use}: {outcome:?}");
        }
    }
}

#[test]
fn a_load_that_does_not_fit_is_served_with_a_start_for_at_most_every_fifth_call() {
    for seed in 0..3 {
        for charges_use in [true, false] {
            let outcome = Outcome::of(seed, 150, charges_use);
            let levels_off = outcome.served * 100 >= outcome.calls * 99 && outcome.started * 5 <= outcome.calls as u64;
            assert!(levels_off, "seed {seed}, charges use: {charges_use}: {outcome:?}");
        }
    }
}

#[test]
fn an_app_whose_requests_would_queue_in_its_server_gets_containers_until_they_do_not() {
    for (title, app) in QUEUEING {
        let mesh = app.in_mesh(1..3);
        let balancer = app.behind_balancer(1..3);
        assert!(mesh.p50_ms <= 1.25 * balancer.p50_ms, "{title}: {mesh:?} beside {balancer:?}");
    }
}

#[test]
fn a_server_with_one_worker_is_served_as_behind_a_balancer_with_at_most_half_as_many_more() {
    for (title, app) in &QUEUEING[..2] {
        let mesh = app.in_mesh(1..5);
        let balancer = app.behind_balancer(1..5);
        assert!(mesh.p99_ms <= 1.25 * balancer.p99_ms, "{title}: {mesh:?} beside {balancer:?}");
        assert!(mesh.containers <= 1.5 * balancer.containers, "{title}: {mesh:?}");
    }
}

#[test]
fn a_server_that_takes_all_requests_at_once_is_neither_throttled_nor_multiplied() {
    for (title, app) in ROOMY {
        let mesh = app.in_mesh(1..5);
        assert!(mesh.containers == 1.0 && mesh.p99_ms <= 1.01 * app.behind_balancer(1..5).p99_ms, "{title}: {mesh:?}");
    }
}

#[test]
fn requests_leave_slow_containers_and_saturated_hosts() {
    for (title, app) in UNEQUAL {
        let mesh = app.in_mesh(1..5);
        let most = if app.computes { 1.5 } else { 1.01 };
        assert!(mesh.p90_ms <= most * app.behind_balancer(1..5).p90_ms, "{title}: {mesh:?}");
    }
}

/// The memory holds 192 containers, and the queue grows without end.
#[test]
fn containers_stop_multiplying_when_a_database_or_the_processors_are_the_limit() {
    for (title, app) in LIMITED {
        let mesh = app.in_mesh(1..3);
        assert!(mesh.containers <= 64.0, "{title}: {mesh:?}");
    }
}

/// With the quickest start, all callers together wait only 3 s on one node.
#[test]
fn three_nodes_meet_a_moderate_rush_as_well_as_one_whether_starts_are_quick_or_slow() {
    for start_us in [700_000, 2_000_000, 10_000_000] {
        let app = App { clients: Clients::PerSecond(2.0), work: Work::Even(1_000_000), start_us, ..FUNCTION };
        let [mesh, one] = [Sharing::Mesh, Sharing::PerfectPool].map(|sharing| app.waited_s(sharing, 1..25));
        assert!(mesh <= (1.2 * one).max(one + 2.0), "starts of {start_us} µs: {mesh} s beside {one} s");
    }
}

mod deep {
    use super::*;

    #[test]
    fn stem_cells_shorten_the_waits_of_many_actions_cost_a_single_one_little_and_start_no_more_copies() {
        let zipf = Load::Zipf { actions: 2_000, calls_per_s: 10 };
        // The last number bounds the waits with cells, in percent of those without.
        let loads = [
            (Load::Steady { busy: 0.5 }, None, 40, 112),
            (Load::Steady { busy: 0.9 }, None, 40, 107),
            (azure(5), None, 4, 90),
            (zipf, Some(1_024), 2, 65),
        ];
        for (load, memory_mb, seeds, most_percent) in loads {
            let [without, with] = [false, true].map(|has_cells| {
                let setting = |seed| Setting {
                    load,
                    memory_mb,
                    has_cells,
                    packs_gossip: false,
                    warm_up_s: 0,
                    seconds: 120,
                    ..Setting::new(5, 0, seed)
                };
                let reports = (1..=seeds).map(|seed| run(&setting(seed)));
                reports.fold([0; 3], |[started, waited_us, refused], report| {
                    [
                        started + report.started,
                        waited_us + report.waited_us.iter().sum::<u64>(),
                        refused + report.refused,
                    ]
                })
            });
            println!("{load}: starts, waits in µs and refusals are {with:?} with cells, {without:?} without");
            assert!(with[0] * 100 <= without[0] * 103 && with[2] == 0, "{load}");
            assert!(with[1] * 100 <= without[1] * most_percent, "{load}");
        }
    }

    #[test]
    fn poisson_calls_cost_little_more_than_in_a_perfect_pool() {
        for nodes in [2, 10] {
            for busy in [0.1, 0.5, 0.9] {
                within(nodes, Load::Steady { busy }, 40, 1.2);
            }
        }
    }

    #[test]
    fn callers_wait_half_as_long_through_a_rolling_restart_as_behind_a_load_balancer() {
        let [mesh, hash, round_robin] = [Sharing::Mesh, Sharing::Hash, Sharing::Nothing]
            .map(|sharing| Runs::hour(sharing, true, 0.5, 1..2).waited_s(Some(Part::Restart)));
        assert!(mesh <= 0.5 * hash.min(round_robin), "{mesh} s beside {hash} s and {round_robin} s");
    }

    #[test]
    fn a_load_in_the_shape_of_azures_costs_little_more_than_in_a_perfect_pool() {
        let Comparison { mesh, pool, .. } = within(5, azure(5), 8, 1.1);
        assert!(mesh.waited_ms(500) <= pool.waited_ms(500) + 1.0, "more than two round trips");
    }
}
