//! The mutation gate: plants each known bug in production code in turn, and requires the checkers to catch it. The
//! other tests show that the unchanged code passes. Bugs in the driver need a real node: see `crates/node/tests/gate`.
//!
//! `cargo test --workspace --test gate -- --nocapture` prints the table.
#![allow(clippy::unwrap_used)]

use std::panic::{AssertUnwindSafe, catch_unwind};

use embermesh_core::mutations::{Mutation, set};
use embermesh_core::time::{MS, SECOND};
use embermesh_sim::mesh::plan::{Fate, Op};
use embermesh_sim::mesh::{self, plan};
use embermesh_sim::model::{Mesh, Setting};
use embermesh_sim::scale::settling::Outcome;
use embermesh_sim::takeover_model::Bounds;
use embermesh_sim::{failover_model, quota, rules, schedule_model, volume_model};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

/// How many mesh cases are tried before a bug counts as missed.
const CASES: usize = 300;
/// How many of the model's small configurations are used. The rest are the largest and catch nothing more.
const CONFIGURATIONS: usize = 12;
/// Bugs that no configuration catches. Searching all configurations for them would dominate the run time.
const BEYOND_THE_MODEL: [Mutation; 5] = [
    Mutation::StageStarves,
    Mutation::ReleaseIgnoresFence,
    Mutation::FenceUnchecked,
    Mutation::BusyLeaked,
    Mutation::BusyTakenBack,
];
/// Of one configuration, whose states a bug may make endless.
const MOST_STATES: usize = 10_000_000;

/// A checker's report of a bug.
struct Caught {
    by: String,
    after: String,
}

/// The invariants that a bug breaks. Reporting any other does not count as catching it.
fn broken_by(mutation: Mutation) -> &'static [&'static str] {
    match mutation {
        Mutation::StreamLosesSlot => &["L0_runs_within_slots", "L1_owner_table_within_slots"],
        Mutation::StreamOutlastsGrace => &["R9_retiring_container_ends"],
        Mutation::PausedUnderStream | Mutation::CommitWithoutRecheck => &["R1_nothing_begins_on_a_used_container"],
        Mutation::NoGrace | Mutation::CountsFromLastSend => &["L3_holder_stops_before_owner_frees"],
        Mutation::DuplicateTakesTwoSlots => &["L4_one_grant_per_request_id", "A2_indeterminate_iff_unknown"],
        Mutation::RestartForgetsEpoch | Mutation::OldEpochBelieved => &["G2_epoch_never_regresses"],
        // The owner runs an activation that the holder may count as certainly not run.
        Mutation::OldEpochServed => &["A2_indeterminate_iff_unknown"],
        Mutation::RenewsExpired | Mutation::FenceUnchecked => &["L5_no_run_after_expiry"],
        Mutation::ReleaseIgnoresFence => &["L6_release_matches_fence"],
        Mutation::OldRoundVeto => &["R3_other_vetoes_change_nothing"],
        Mutation::VetoIgnored => &["R2_countable_veto_stops_commit"],
        Mutation::RevivedByGossip => &["R6_removed_is_final"],
        Mutation::OfferCommits => &["R5_unopposed_intent_commits"],
        Mutation::RunTwice => &["A1_started_at_most_once"],
        Mutation::BusyLeaked => &["L7_no_slot_leak"],
        Mutation::BusyTakenBack => &["L8_only_idle_slots_are_taken_back"],
        Mutation::StageStarves => &["Q1_fair_share"],
        Mutation::GrowsWithoutReserve => &["M1_memory_within_limit"],
        Mutation::EvictsWhatIsInUse => &["the pool settles"],
        Mutation::AllAreSpare => &["one keeper"],
        Mutation::NewHomeLendsAtOnce
        | Mutation::PermitsNeverLapse
        | Mutation::OldGrantTaken
        | Mutation::ExcessStays => &["P1_containers_within_limits"],
        Mutation::MinorityServes => &["P2_majority_is_strict"],
        Mutation::SparePermitsKept => &["P3_calls_within_limits"],
        Mutation::RefusesWithoutPoll => &["P4_no_throttle_below_limit"],
        Mutation::WitnessVotesTwice | Mutation::CopyAfterVote | Mutation::DispatchBeforeCopy => {
            &["A1_started_at_most_once", "A5_accepted_has_one_outcome"]
        }
        Mutation::TickBeforeCopy | Mutation::InheritedTickFires | Mutation::ClockRepeatsTicks => {
            &["T1_tick_at_most_once"]
        }
        Mutation::GiverStillStarts => &["V1_one_writer", "V2_no_acknowledged_write_lost"],
        Mutation::TakesEmptyFolder | Mutation::GivesStaleCopy => &["V2_no_acknowledged_write_lost"],
        Mutation::VotesDuringPromise | Mutation::TakeoverUnheard | Mutation::RestoredDiskTrusted => {
            &["V1_one_writer", "V2_no_acknowledged_write_lost"]
        }
        Mutation::FarewellForgotten => &["V1_one_writer", "V3_absent_node_has_lost_its_tenure"],
        Mutation::AnswersUnderSeal
        | Mutation::SealsChangedFiles
        | Mutation::OldSealOutlastsRestart
        | Mutation::VoidSealCounts => &["V2_no_acknowledged_write_lost"],
        Mutation::MissInSilence => &["T2_no_silent_miss"],
        Mutation::LoserDropsUncopied => &["A5_accepted_has_one_outcome"],
        Mutation::PromisedBeforeDisk | Mutation::JoinedRunsAgain | Mutation::RemovalForgotten => &[],
        Mutation::HeartbeatIsEnough | Mutation::NeverRelays | Mutation::OwnerUnasked => &[],
        Mutation::SwitchWithoutPermit | Mutation::AdoptedOnOldPermit | Mutation::KeeperLeaseNeverEnds => &[],
        Mutation::BrokenServerUnnoticed | Mutation::UnreadyStays | Mutation::MakesMissingFolder => &[],
        Mutation::HangUpUnnoticed
        | Mutation::SilentOriginKept
        | Mutation::BrokenBodyEnds
        | Mutation::StreamsShareWindow => &[],
        Mutation::WrongCertificate
        | Mutation::DatagramReplayed
        | Mutation::TokenUsedTwice
        | Mutation::EjectedServed => &[],
    }
}

#[test]
fn each_planted_bug_is_caught_by_name() {
    // Planted bugs also make nodes panic. Such cases are ignored.
    std::panic::set_hook(Box::new(|_| {}));
    let mut missed = Vec::new();
    println!("| planted bug | breaks | first seen |\n| --- | --- | --- |");
    for mutation in
        [&Mutation::CORE[..], &Mutation::STREAMS, &Mutation::OFFERS, &Mutation::QUOTA, &Mutation::MEMORY].concat()
    {
        set(Some(mutation));
        let counts = |invariant: &str| broken_by(mutation).contains(&invariant);
        let caught = if Mutation::QUOTA.contains(&mutation) {
            by_quota(mutation, &counts)
        } else if Mutation::STREAMS.contains(&mutation) {
            // Each has a driver of its own for streams, so both have to see the bug.
            by_mesh(mutation, plan::stream_plans(), CASES, &counts).and(by_model(mutation, &counts))
        } else if Mutation::OFFERS.contains(&mutation) {
            by_mesh(mutation, plan::offer_plans(), CASES, &counts).and(by_model(mutation, &counts))
        } else if mutation == Mutation::GrowsWithoutReserve {
            by_mesh(mutation, plan::growth_plans(), CASES, &counts).and(by_model(mutation, &counts))
        } else if mutation == Mutation::EvictsWhatIsInUse {
            let seed = (0..8).find(|seed| !Outcome::of(*seed, 80, false).has_settled());
            seed.map(|seed| Caught { by: "the pool settles".to_owned(), after: format!("seed {seed}") })
        } else if mutation == Mutation::AllAreSpare {
            rules::one_keeper(3)
                .is_err()
                .then(|| Caught { by: "one keeper".to_owned(), after: "3 siblings".to_owned() })
        } else {
            let by_model = if BEYOND_THE_MODEL.contains(&mutation) { None } else { by_model(mutation, &counts) };
            by_model.or_else(|| by_mesh(mutation, plan::plans(), CASES, &counts))
        };
        set(None);
        match caught {
            Some(Caught { by, after }) => println!("| {mutation:?} | {by} | {after} |"),
            None => missed.push(mutation),
        }
    }
    for mutation in Mutation::REPLICATION {
        set(Some(mutation));
        let report = Bounds { pairs: 2, restarts: 0, losses: 0, has_witness: true }.check();
        set(None);
        match report.violation.filter(|(invariant, _)| broken_by(mutation).contains(invariant)) {
            Some((invariant, _)) => {
                println!("| {mutation:?} | {invariant} | {} states, takeover |", report.states)
            }
            None => missed.push(mutation),
        }
    }
    for mutation in Mutation::VOLUME {
        set(Some(mutation));
        let report = volume_model::Bounds { nodes: 2, writes: 1, copies: 2, lost_disks: 1, may_recover: false }.check();
        set(None);
        match report.violation.filter(|(invariant, _)| broken_by(mutation).contains(invariant)) {
            Some((invariant, _)) => println!("| {mutation:?} | {invariant} | {} states, volume |", report.states),
            None => missed.push(mutation),
        }
    }
    for mutation in Mutation::FAILOVER {
        set(Some(mutation));
        let report = failover_model::check(0..10_000);
        set(None);
        match report.violation.filter(|(invariant, _)| broken_by(mutation).contains(invariant)) {
            Some((invariant, seed)) => println!("| {mutation:?} | {invariant} | seed {seed}, failover |"),
            None => missed.push(mutation),
        }
    }
    for mutation in Mutation::SCHEDULE {
        set(Some(mutation));
        let report = schedule_model::Bounds { nodes: 3, pairs: 1, readings: 3, crashes: 0 }.check();
        set(None);
        match report.violation.filter(|(invariant, _)| broken_by(mutation).contains(invariant)) {
            Some((invariant, _)) => println!("| {mutation:?} | {invariant} | {} states, schedule |", report.states),
            None => missed.push(mutation),
        }
    }
    let _ = std::panic::take_hook();
    assert!(missed.is_empty(), "no checker catches {missed:?}");
}

/// Selects the invariants whose violation counts as catching the bug.
type Counts<'a> = &'a dyn Fn(&str) -> bool;

fn by_model(mutation: Mutation, counts: Counts<'_>) -> Option<Caught> {
    let mut states = 0;
    let may_show = |setting: &Setting| match mutation {
        Mutation::CommitWithoutRecheck => setting.faults.operator > 0,
        Mutation::PausedUnderStream | Mutation::StreamLosesSlot => setting.invokes[0] > 0,
        Mutation::RestartForgetsEpoch
        | Mutation::OldEpochServed
        | Mutation::OldEpochBelieved
        | Mutation::RevivedByGossip => setting.faults.crash > 0,
        _ => true,
    };
    let settings = match mutation {
        Mutation::GrowsWithoutReserve => Setting::with_growth(),
        Mutation::OfferCommits => Setting::with_offers(),
        _ if Mutation::STREAMS.contains(&mutation) => Setting::with_streams(),
        _ => Setting::small(),
    };
    for setting in settings.into_iter().take(CONFIGURATIONS).filter(may_show) {
        let name = setting.name;
        let report = Mesh::new(setting).check(MOST_STATES, 2);
        states += report.states;
        if let Some((violation, path)) = report.violation.filter(|(v, _)| counts(v.invariant)) {
            let after = format!("{states} states, {} moves, {name}", path.len());
            return Some(Caught { by: violation.invariant.to_owned(), after });
        }
    }
    None
}

/// Skips cases that also fail without the bug.
fn by_mesh(
    mutation: Mutation,
    plans: impl Strategy<Value = plan::Plan>,
    cases: usize,
    counts: Counts<'_>,
) -> Option<Caught> {
    let mut runner = TestRunner::deterministic();
    for case in 1..=cases {
        let plan = plans.new_tree(&mut runner).unwrap().current();
        let violation = || match catch_unwind(AssertUnwindSafe(|| mesh::run(&plan))) {
            Ok(outcome) => outcome.violation.map(|v| v.invariant.to_owned()),
            Err(_) => Some("the core's own assertions".to_owned()),
        };
        if let Some(by) = violation().filter(|by| counts(by)) {
            set(None);
            let without_bug = violation();
            set(Some(mutation));
            if without_bug.is_none() {
                return Some(Caught { by, after: format!("mesh case {case}") });
            }
        }
    }
    None
}

/// By the model of permits, by mesh cases with limits, and by minutes of calls.
fn by_quota(mutation: Mutation, counts: Counts<'_>) -> Option<Caught> {
    let caught = |failure: String| {
        let (by, after) = failure.split_once(": ").filter(|(by, _)| counts(by))?;
        Some(Caught { by: by.to_owned(), after: after.to_owned() })
    };
    if counts("P3_calls_within_limits") || counts("P4_no_throttle_below_limit") {
        return (0..24).find_map(|seed| caught(quota::calls(seed).err()?));
    }
    let by_model = |holds_us| caught(quota::Model { nodes: 4, faults: 1, holds_us }.check().err()?);
    [700 * MS, 60 * SECOND]
        .into_iter()
        .find_map(by_model)
        .or_else(|| by_mesh(mutation, split_plans(), 12, counts))
        .or_else(|| by_mesh(mutation, plan::limited_plans(), CASES, counts))
}

/// Both sides of a split start an action of one instance, and go on calling it. No other action displaces the excess.
fn split_plans() -> impl Strategy<Value = plan::Plan> {
    let call = |nth| {
        [
            Op::Invoke { node: nth % 3, action: 0, large: false, service_ms: 10, fate: Fate::Answer },
            Op::Advance { ms: 20 },
        ]
    };
    let calls = move |count: usize| (0..count).flat_map(call);
    (0..1_000u64, 0..3usize).prop_map(move |(seed, node)| plan::Plan {
        setting: plan::Setting { limited: true, ..plan::Setting::calm(seed) },
        ops: calls(50).chain([Op::Split { node, ms: 2_500 }]).chain(calls(350)).collect(),
    })
}
