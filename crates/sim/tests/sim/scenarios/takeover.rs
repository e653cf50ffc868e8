//! Activations with two copies, whose nodes are lost or cut off: every order in the model, and stories of whole nodes.

use embermesh_sim::takeover_model::Bounds;

use super::*;

/// Calls that queue for containers; each works for `WORK_MS`.
const CALLS: usize = 12;
const WORK_MS: u64 = 8_000;

#[test]
fn in_every_order_of_events_an_activation_runs_at_most_once_and_gets_one_record() {
    check_model(1, 2, 2);
    check_model(2, 0, 0);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "takes minutes: see CONTRIBUTING.md"]
    fn the_same_holds_over_two_pairs_with_a_restart_and_two_lost_nodes() {
        check_model(2, 1, 2);
    }
}

#[test]
fn the_backup_goes_on_for_a_primary_whose_disk_fails() {
    with_two_copies::<3>(26, |mut mesh, ids| {
        mesh.fill_disk(N1, true);
        mesh.until("the backup takes over", GOSSIP, |mesh| owed(mesh, N2) + owed(mesh, N3) > 0).unwrap();
        mesh.fill_disk(N1, false);
        assert!(each_ends_once(&mut mesh, &ids) >= CALLS - 1);
    });
}

#[test]
fn accepted_activations_outlive_any_one_of_three_nodes() {
    for lost in NODES {
        with_two_copies::<3>(20, move |mut mesh, ids| {
            mesh.crash(lost, Loses::Everything);
            let succeeded = each_ends_once(&mut mesh, &ids);
            assert!(succeeded >= CALLS - 1, "only the run at the lost node may be indeterminate: {succeeded}");
        });
    }
}

#[test]
fn a_primary_that_was_cut_off_runs_nothing_that_its_backup_took_over() {
    with_two_copies::<3>(21, |mut mesh, ids| {
        mesh.isolate(N1, true);
        mesh.until("the backup takes over", GOSSIP, |mesh| owed(mesh, N2) + owed(mesh, N3) > 0).unwrap();
        mesh.pass(Duration::from_millis(WORK_MS)).unwrap();
        let refused = accept(&mut mesh, N1).unwrap_err().to_string();
        assert!(refused.contains("journal.copies is 2"), "{refused}");
        mesh.isolate(N1, false);
        assert!(each_ends_once(&mut mesh, &ids) >= CALLS - 1);
    });
}

#[test]
fn a_primary_that_restarts_runs_nothing_that_its_backup_took_over() {
    with_two_copies::<3>(22, |mut mesh, ids| {
        mesh.crash(N1, Loses::Nothing);
        mesh.until("the backup takes over", GOSSIP, |mesh| owed(mesh, N2) + owed(mesh, N3) > 0).unwrap();
        mesh.restart(N1);
        assert!(each_ends_once(&mut mesh, &ids) >= CALLS - 1);
    });
}

#[test]
fn accepted_activations_outlive_a_crash_of_all_nodes() {
    with_two_copies::<3>(23, |mut mesh, ids| {
        NODES.into_iter().for_each(|node| mesh.crash(node, Loses::LastWrites));
        NODES.into_iter().for_each(|node| mesh.restart(node));
        mesh.until("all run", GOSSIP, |mesh| mesh.running() == NODES).unwrap();
        assert!(each_ends_once(&mut mesh, &ids) >= CALLS - NODES.len());
    });
}

#[test]
fn of_two_nodes_the_backup_goes_on_alone() {
    with_two_copies::<2>(24, |mut mesh, ids| {
        mesh.crash(N1, Loses::Everything);
        assert!(each_ends_once(&mut mesh, &ids) >= CALLS - 1);
    });
}

#[test]
fn a_primary_without_any_voter_runs_nothing_more_and_ends_its_activations_as_indeterminate() {
    with_two_copies::<3>(25, |mut mesh, ids| {
        mesh.crash(N2, Loses::Everything);
        mesh.crash(N3, Loses::Everything);
        assert_eq!(each_ends_once(&mut mesh, &ids), 1, "the one that ran in its own container");
    });
}

#[test]
fn by_default_accepted_activations_outlive_their_node_in_a_mesh_of_three() {
    with_copies::<3>(40, None, |mut mesh, ids| {
        mesh.crash(N1, Loses::Everything);
        assert!(each_ends_once(&mut mesh, &ids) >= CALLS - 1);
    });
}

#[test]
fn by_default_one_of_two_nodes_goes_on_without_the_other() {
    with_copies::<2>(41, None, |mut mesh, ids| {
        mesh.crash(N2, Loses::Everything);
        accept(&mut mesh, N1).unwrap();
        assert!(each_ends_once(&mut mesh, &ids) >= CALLS - 1);
    });
}

#[test]
fn by_default_a_node_goes_on_when_its_peers_crash_one_after_the_other() {
    for [first, second] in [[N2, N3], [N3, N2]] {
        with_copies::<3>(42, None, move |mut mesh, mut ids| {
            mesh.crash(first, Loses::Everything);
            ids.push(accept(&mut mesh, N1).unwrap());
            mesh.pass(Duration::from_secs(5)).unwrap();
            mesh.crash(second, Loses::Everything);
            ids.push(accept(&mut mesh, N1).unwrap());
            assert!(each_ends_once(&mut mesh, &ids) >= CALLS, "only a run at each lost node may be indeterminate");
        });
    }
}

#[test]
fn by_default_a_node_that_is_cut_off_accepts_calls_and_none_runs_twice() {
    with_copies::<3>(43, None, |mut mesh, mut ids| {
        mesh.isolate(N1, true);
        let began = mesh.elapsed();
        ids.extend((0..5).map(|_| accept(&mut mesh, N1).unwrap()));
        assert!(mesh.elapsed() - began < Duration::from_secs(7), "only the first call waits for the lost pair");
        mesh.until("the backup takes over", GOSSIP, |mesh| owed(mesh, N2) + owed(mesh, N3) > 0).unwrap();
        mesh.isolate(N1, false);
        assert!(each_ends_once(&mut mesh, &ids) >= ids.len() - 1);
    });
}

#[test]
fn by_default_a_peer_that_hangs_delays_few_202s() {
    for hanging in [N2, N3] {
        with_copies::<3>(44, None, move |mut mesh, _| {
            for other in NODES.into_iter().filter(|other| *other != hanging) {
                mesh.hold(hanging, other, true);
            }
            let began = mesh.elapsed();
            for _ in 0..20 {
                accept(&mut mesh, N1).unwrap();
                mesh.pass(Duration::from_millis(300)).unwrap();
            }
            let waited = mesh.elapsed() - began - Duration::from_secs(6);
            assert!(waited < Duration::from_secs(7), "{waited:?}");
        });
    }
}

fn check_model(pairs: usize, restarts: u8, losses: u8) {
    for has_witness in [true, false] {
        let report = Bounds { pairs, restarts, losses, has_witness }.check();
        println!("{report:?}");
        assert!(report.violation.is_none() && report.saw_takeover == (losses > 0), "{report:?}");
    }
}

fn with_two_copies<const N: usize>(seed: u64, scenario: impl FnOnce(World, Vec<String>) + Send + 'static) {
    with_copies::<N>(seed, Some(2), scenario);
}

/// Each node has room for one container, and the first one has accepted `CALLS` activations.
fn with_copies<const N: usize>(
    seed: u64,
    copies: Option<u32>,
    scenario: impl FnOnce(World, Vec<String>) + Send + 'static,
) {
    let journal = JournalSection { copies, abandon_after: Duration::from_secs(30), ..JournalSection::default() };
    with_journal(seed, [256; N], journal, |mut mesh| {
        create(&mut mesh, N1, "slow", 1, false);
        let ids = (0..CALLS).map(|_| accept(&mut mesh, N1).unwrap()).collect();
        mesh.pass(ADVERT).unwrap();
        scenario(mesh, ids);
    });
}

fn accept(mesh: &mut World, at: usize) -> Result<String, InvokeError> {
    let pending = begin_with(mesh, at, "slow", WORK_MS, Wait::No);
    match mesh.end("the call is answered", PATIENCE, pending).unwrap()? {
        Invoked::Accepted { activation_id } => Ok(activation_id),
        ended => panic!("nobody waited for {ended:?}"),
    }
}

fn owed(mesh: &World, node: usize) -> u64 {
    mesh.node(node).map_or(0, |node| node.status().owed)
}

/// Waits for all records, and returns how many tell of a success. The others must be indeterminate.
fn each_ends_once(mesh: &mut World, ids: &[String]) -> usize {
    for id in ids {
        mesh.until("the activation has a record", 3 * PATIENCE, |mesh| !mesh.records_of(id).is_empty()).unwrap();
    }
    mesh.until("nothing is owed", GOSSIP, |mesh| mesh.running().into_iter().all(|node| owed(mesh, node) == 0)).unwrap();
    let has_succeeded = |id: &&String| {
        let (records, runs) = (mesh.records_of(id), mesh.observer().runs_of(id));
        assert!(records.iter().all(|record| json!(record) == json!(records[0])), "{records:?}");
        let is_indeterminate = records[0].annotations.iter().any(|a| a.key == "indeterminate");
        assert!(runs <= 1 && (is_indeterminate || runs == 1 && records[0].response.success), "{runs}: {records:?}");
        !is_indeterminate
    };
    ids.iter().filter(has_succeeded).count()
}
