//! Kills containers that exceed their memory or process limit.
//!
//! The kernel's limit applies per process and counts reserved memory. This watcher sums the actual use of all processes
//! in a container. One pass over /proc serves all containers, and the interval grows with a pass's cost.

use std::sync::{Arc, Weak};
use std::time::Duration;

use nix::time::ClockId;

use super::container::Container;
use super::engine::Shared;
use super::members::{members_of, used_bytes};
use crate::pace;

const INTERVAL: Duration = Duration::from_millis(250);
/// The watcher uses at most `1 / MAX_SHARE` of a core, so passes are rarer on a host with many processes.
const MAX_SHARE: u32 = 200;

/// Watches until the engine has no container.
pub(super) async fn watch(engine: Weak<Shared>) {
    let mut interval = INTERVAL;
    loop {
        tokio::time::sleep(interval).await;
        let Some(containers) = engine.upgrade().and_then(|engine| engine.containers_to_watch()) else { return };
        let pass = move || processor_time(|| pace::run(true, || check(&containers)));
        let Ok(cost) = tokio::task::spawn_blocking(pass).await else { return };
        interval = INTERVAL.max(cost * MAX_SHARE);
    }
}

/// The time that this thread computes during `work`, without its pauses.
fn processor_time(work: impl FnOnce()) -> Duration {
    let used = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map_or(Duration::ZERO, Duration::from);
    let before = used();
    work();
    used().saturating_sub(before)
}

fn check(containers: &[Arc<Container>]) {
    let watched: Vec<_> =
        containers.iter().filter_map(|container| Some((container, container.watched_scope()?))).collect();
    if watched.is_empty() {
        return;
    }
    let scopes: Vec<_> = watched.iter().map(|(_, scope)| scope).collect();
    match members_of(&scopes) {
        Ok(members) => {
            for ((container, _), pids) in watched.iter().zip(members) {
                pace::give_way();
                if let Some(reason) = excess(container, used_bytes(&pids), pids.len() as u64) {
                    container.kill_over_limit(reason);
                }
            }
        }
        Err(error) => tracing::warn!(%error, "cannot watch the memory of containers"),
    }
}

fn excess(container: &Container, used_bytes: u64, processes: u64) -> Option<String> {
    let used_mb = used_bytes.div_ceil(1 << 20);
    if used_mb > container.memory_mb {
        return Some(format!("out of memory: {used_mb} MB over the limit of {} MB", container.memory_mb));
    }
    if processes > container.max_processes {
        return Some(format!("too many processes: {processes} over the limit of {}", container.max_processes));
    }
    None
}
