//! Samples the memory of containers, and kills those that exceed a limit or their charge.
//!
//! One pass over /proc serves all containers that have no cgroup.

use std::sync::{Arc, Weak};
use std::time::Instant;

use embermesh_host::pace;

use super::container::Container;
use super::control::Activity;
use super::engine::Shared;
use super::members::members_of;
use crate::memory::sample_repeatedly;

/// Stopped containers take turns, so that many of them don't make the passes rare for those that run.
const STOPPED_PER_PASS: usize = 8;

/// Watches until the engine has no container.
pub(super) async fn watch(engine: Weak<Shared>) {
    let mut turn = 0;
    let next = move || {
        let all = engine.upgrade()?.containers_to_watch()?;
        let with = |activity| all.iter().filter(move |container| container.activity() == Some(activity));
        let stopped: Vec<_> = with(Activity::Stopped).collect();
        turn = if turn + STOPPED_PER_PASS < stopped.len() { turn + STOPPED_PER_PASS } else { 0 };
        let stopped = stopped.into_iter().skip(turn).take(STOPPED_PER_PASS);
        let now = Instant::now();
        let changing =
            with(Activity::Running).filter(|it| it.control().is_some_and(|control| control.needs_check(now)));
        Some(changing.chain(stopped).cloned().collect())
    };
    sample_repeatedly(next, check).await;
}

fn check(containers: &[Arc<Container>]) {
    let controls = containers.iter().filter_map(|container| Some((container, container.control()?)));
    let (in_cgroups, others): (Vec<_>, Vec<_>) = controls.partition(|(_, control)| control.cgroup.is_some());
    let mut processes: Vec<_> = in_cgroups.iter().map(|(_, control)| control.processes().unwrap_or_default()).collect();
    if !others.is_empty() {
        match members_of(&others.iter().map(|(_, control)| &control.scope).collect::<Vec<_>>()) {
            Ok(members) => processes.extend(members),
            Err(error) => tracing::warn!(%error, "cannot watch the memory of containers"),
        }
    }
    for ((container, control), pids) in in_cgroups.iter().chain(&others).zip(processes) {
        pace::give_way();
        if let Err(reason) = control.check(&pids) {
            container.kill_over_limit(reason);
        }
        container.tell_of_kills();
    }
}
