//! The configuration and actions that all cases share.

use std::sync::Arc;

use embermesh_core::placement::{Constraints, WorkloadKind};
use embermesh_core::time::{MS, SECOND};
use embermesh_core::{ActionId, ActionSpec, Config, NodeId, Revision};

use super::plan::Setting;
use crate::effect::RUNTIME;

/// The configuration of the n-th node.
pub(crate) fn config(setting: &Setting, n: usize) -> Config {
    let common = common_config(setting);
    if !setting.has_heir {
        return common;
    }
    Config { memory_mb: if n == 0 { 2_048 } else { 520 }, slow_start_us: MS, ..common }
}

/// A scaled-down configuration with the tightest allowed margins.
fn common_config(setting: &Setting) -> Config {
    Config {
        ttl_us: 500 * MS,
        margin_us: 5 * MS,
        grace_us: 6 * MS,
        max_lease_age_us: 2 * SECOND,
        window_us: 150 * MS,
        urgent_window_us: 30 * MS,
        max_hold_us: 400 * MS,
        idle_services: embermesh_core::config::IdleServices::Remove,
        pause_grace_us: 300 * MS,
        concurrent_grace_us: 500 * MS,
        idle_timeout_us: SECOND,
        longest_idle_us: 2 * SECOND,
        // In every other case, about half of the starts are slow.
        slow_start_us: if setting.has_swap || setting.seed % 4 < 2 && !setting.calm { 70 * MS } else { SECOND },
        gossip_interval_us: 50 * MS,
        queue_per_action: 6,
        queue_bytes: 10_000,
        max_promise_wait_us: 600 * SECOND,
        max_wait_us: setting.wait_ms * MS,
        max_memory_wait_us: 800 * MS,
        turn_us: 20 * MS,
        max_queue_wait_us: 2 * SECOND,
        memory_mb: 640,
        charges_use: setting.has_growth,
        swap_mb: if setting.has_swap { 300 } else { 0 },
        // In every other case the writes run out.
        swap_writes_mb: 4_000 << (setting.seed % 2 * 10),
        cells_mb: 64,
        cell_runtimes: if setting.seed % 3 == 1 && !setting.calm { vec![RUNTIME] } else { Vec::new() },
        parallel_starts: 2,
        small_body_bytes: 1_000,
        answers_per_holder: 8,
        // One fewer than the number of requesters, so that some are closed.
        holders: setting.nodes - 1,
        waiting_per_action: setting.nodes,
        // Fewer than there are actions, so that some are only listed.
        adverts_per_peer: 2,
        advert_interval_us: 100 * MS,
        decide_interval_us: 50 * MS,
        permit_ttl_us: 600 * MS,
        stream_idle_us: 500 * MS,
        stream_max_age_us: 3 * SECOND,
        stream_grace_us: 600 * MS,
        ..Config::default()
    }
}

/// How many actions there are.
pub(crate) const ACTIONS: usize = 5;
/// So many of them are services, in a case that has any.
pub(crate) const SERVICES: usize = 3;

/// With one slot and run at most once; with two and idempotent; with three; and the same in another size.
pub(crate) fn spec(n: usize, setting: &Setting) -> Arc<ActionSpec> {
    let is_service = setting.has_services && n < SERVICES;
    Arc::new(ActionSpec {
        action: ActionId::new(["red", "green", "red"][n % 3], &format!("a{n}")),
        revision: Revision { counter: 1, node: NodeId::new("n0") },
        concurrency: [1, 2, 3][n % 3],
        memory_mb: [256, 256, 384, 512, 256][n],
        timeout_us: 400 * MS,
        idempotent: n % 3 == 1 && !is_service,

        start_timeout_us: 1_000_000,
        constraints: Constraints {
            runtime: Some(RUNTIME),
            workload: if is_service { WorkloadKind::OnDemand } else { WorkloadKind::Function },
            ..if setting.limited { super::limits::constraints(n) } else { Default::default() }
        },
    })
}
