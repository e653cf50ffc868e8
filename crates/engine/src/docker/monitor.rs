//! Watches the engine's availability, and container changes that the agent did not request.
//!
//! Events arrive within milliseconds. A listing, periodic and after each (re)connection, catches missed events. A pause
//! or unpause event is only a hint to inspect the container.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerSummaryStateEnum as State, EventMessage};
use embermesh_host::clock::wall_ms;
use futures::{Stream, StreamExt};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::api::Failure;
use super::container::{Container, reconcile_pause};
use super::engine::Shared;
use super::labels::CONTAINER;
use super::stacks;

const PING_EVERY: Duration = Duration::from_secs(1);
const PING: Duration = Duration::from_secs(2);
const LIST_EVERY: Duration = Duration::from_secs(10);
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// A subscription replays this many seconds of events. Events have timestamps, and duplicates are harmless.
const OVERLAP_SECS: u64 = 5;
/// An engine that shuts down first refuses calls, and then signals its containers. So a stream is heard for so long after a failure.
const LAST_EVENTS: Duration = Duration::from_secs(5);

/// Runs until the engine is stopped or dropped.
pub(super) async fn watch(engine: Arc<Shared>) {
    engine.stop.run_until_cancelled(watch_on(&engine)).await;
}

async fn watch_on(engine: &Arc<Shared>) {
    let mut pause = FIRST_PAUSE;
    loop {
        let began = Instant::now();
        let why = follow(engine).await;
        set_outage(engine, Some(why));
        if began.elapsed() > LONGEST_PAUSE {
            pause = FIRST_PAUSE;
        }
        sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Follows one event stream until a failure, which it returns.
async fn follow(engine: &Arc<Shared>) -> Failure {
    // A different engine may be behind the socket after an outage, and an older one would refuse even a ping.
    let is_back = engine.is_unavailable();
    let answer = if is_back { engine.api.negotiate_version().await } else { engine.api.ping(PING).await };
    if let Err(failure) = answer {
        return failure;
    }
    if is_back {
        let engine = engine.clone();
        tokio::spawn(async move { engine.isolation.forget().await });
    }
    let since = (wall_ms() / 1000).saturating_sub(OVERLAP_SECS);
    let mut events = Box::pin(engine.api.events(&engine.owner.filter(), since).fuse());
    let failure = follow_events(engine, &mut events).await;
    let engine = engine.clone();
    tokio::spawn(async move {
        let hear_out = async {
            while let Some(Ok(event)) = events.next().await {
                on_event(&engine, &event);
            }
        };
        engine.stop.run_until_cancelled(timeout(LAST_EVENTS, hear_out)).await;
    });
    failure
}

async fn follow_events(
    engine: &Arc<Shared>,
    events: &mut (impl Stream<Item = Result<EventMessage, bollard::errors::Error>> + Unpin),
) -> Failure {
    let mut pings = interval(PING_EVERY);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut listed: Option<Instant> = None;
    loop {
        tokio::select! {
            event = events.next() => match event {
                Some(Ok(event)) => on_event(engine, &event),
                Some(Err(error)) => return engine.api.failure(&error),
                None => return Failure::Unreachable("the Docker engine closed its stream of events".to_owned()),
            },
            _ = pings.tick() => {
                if let Err(failure) = engine.api.ping(PING).await {
                    return failure;
                }
                if listed.is_none_or(|at| at.elapsed() >= LIST_EVERY) {
                    if let Err(failure) = reconcile(engine).await {
                        return failure;
                    }
                    listed = Some(Instant::now());
                }
                set_outage(engine, None);
            }
        }
    }
}

fn on_event(engine: &Arc<Shared>, event: &EventMessage) {
    let Some(actor) = &event.actor else { return };
    let attribute = |key: &str| actor.attributes.as_ref().and_then(|all| all.get(key)).map(String::as_str);
    let Some(container) = attribute(CONTAINER).and_then(|label| engine.find_labelled(label)) else { return };
    // Another container may carry a copy of the labels.
    if container.docker_id().is_none() || container.docker_id() != actor.id.as_deref() {
        return;
    }
    match event.action.as_deref() {
        Some("die") => container.exited(engine, attribute("exitCode").and_then(|code| code.parse().ok())),
        Some("kill") => container.on_signal(engine, attribute("signal").and_then(|number| number.parse().ok())),
        Some("oom") => container.ran_out_of_memory(age(event)),
        Some("destroy" | "remove") => {
            container.died(engine, "the container was removed by another client of the engine")
        }
        Some(action @ ("pause" | "unpause")) => on_pause_state(engine, container, action == "pause"),
        _ => {}
    }
}

fn on_pause_state(engine: &Arc<Shared>, container: Arc<Container>, is_paused: bool) {
    if !container.is_as_wanted(container.is_paused(is_paused)) {
        let engine = engine.clone();
        tokio::spawn(async move { reconcile_pause(&engine, &container).await });
    }
}

/// The event's age. Recent events are replayed after a reconnection.
fn age(event: &EventMessage) -> Duration {
    let at_ms = event.time_nano.map_or(0, |at| u64::try_from(at).unwrap_or(0) / 1_000_000);
    Duration::from_millis(if at_ms == 0 { 0 } else { wall_ms().saturating_sub(at_ms) })
}

/// Compares the table with what the engine has.
async fn reconcile(engine: &Arc<Shared>) -> Result<(), Failure> {
    // Another agent of this host may have made a bridge.
    engine.try_refresh_blocked_subnets().await;
    // Read the table before the listing, so that a container created in between does not appear to be lost.
    let known: Vec<_> = engine.table.all().into_iter().filter(|container| container.docker_id().is_some()).collect();
    let listed = engine.api.list(&engine.owner.filter()).await?;
    let states: HashMap<&str, Option<State>> =
        listed.iter().filter_map(|container| Some((container.id.as_deref()?, container.state))).collect();
    for container in known {
        let Some(id) = container.docker_id() else { continue };
        match states.get(id) {
            None => container.died(engine, "the container is not on the engine any more"),
            Some(None | Some(State::CREATED)) => {}
            Some(Some(State::RUNNING)) => on_pause_state(engine, container, false),
            Some(Some(State::PAUSED)) => on_pause_state(engine, container, true),
            Some(Some(_)) => {
                let state = engine.api.inspect(id).await.ok().and_then(|inspected| inspected.state);
                container.exited(engine, state.and_then(|state| state.exit_code));
            }
        }
    }
    for container in &listed {
        // An id is in the table from before its container is created until after it is removed.
        let Some(id) = engine.owner.own_id(container).filter(|id| !engine.knows(id)) else { continue };
        let Some(docker_id) = container.id.clone() else { continue };
        tracing::warn!(container = %id, "a container that a start left behind is removed");
        let engine = engine.clone();
        tokio::spawn(async move {
            // A failed removal is retried after the next listing.
            if let Err(error) = engine.remove_unknown(&id, &docker_id).await {
                tracing::warn!(container = %id, %error, "the leftover container could not be removed yet");
            }
        });
    }
    // An engine that can't list its networks still runs functions.
    let stacks = stacks::find(&engine.api, &listed, &engine.owner.filter()).await.unwrap_or_default();
    for (stack, id) in stacks.into_iter().filter(|(_, id)| !engine.knows(id)) {
        let engine = engine.clone();
        tokio::spawn(async move {
            let _permit = engine.removals.acquire().await;
            if let Err(error) = stack.remove(&engine.api).await {
                tracing::warn!(container = %id, %error, "the leftover members of a stack could not be removed yet");
            }
        });
    }
    Ok(())
}

fn set_outage(engine: &Shared, why: Option<Failure>) {
    match (&why, engine.is_unavailable()) {
        (Some(why), false) => {
            tracing::warn!(%why, "the Docker engine does not answer: running containers keep serving, and no new ones start")
        }
        (None, true) => tracing::info!("the Docker engine answers again"),
        _ => {}
    }
    engine.trouble.send_replace(why.map(|why| why.to_string()));
}
