//! Calls at five nodes against a rate or a limit on concurrent calls, over a network that delays and loses messages.

use std::sync::Arc;

use embermesh_core::Config;
use embermesh_core::quota::{Decision, Limit, Limits};
use embermesh_core::time::{MS, SECOND};

use super::{Cluster, Event, NAMESPACE};
use crate::rng::Rng;

const NODES: usize = 5;
const MINUTE: u64 = 60 * SECOND;

#[derive(Debug, Clone)]
enum Call {
    Arrives,
    Ends(u64),
}

#[derive(Debug, Default)]
struct Outcome {
    admitted_at: Vec<u64>,
    refused: u64,
    most_at_once: u64,
}

/// Checks both limits below and above their values. The seed chooses the values, and how callers spread over time and nodes.
pub fn calls(seed: u64) -> Result<(), String> {
    let mut rng = Rng::new(seed, "calls");
    let (rate, concurrency) = ([20, 60, 600, 3_000][rng.index(4)], rng.within(2, 40));
    let expect = |holds: bool, what: String| if holds { Ok(()) } else { Err(format!("{what} (seed {seed})")) };

    let below = run(Limit::InvocationsPerMinute, rate, arrivals(rate * 9 / 10, &mut rng), &mut rng);
    expect(
        below.refused == 0,
        format!("P4_no_throttle_below_limit: {} refusals below {rate} a minute", below.refused),
    )?;
    let above = run(Limit::InvocationsPerMinute, rate, arrivals(rate * 3, &mut rng), &mut rng).admitted_at;
    let in_minute = |(first, from): (usize, &u64)| (above.partition_point(|at| *at < from + MINUTE) - first) as u64;
    let (most, mean) = (above.iter().enumerate().map(in_minute).max().unwrap_or(0), above.len() as u64 / 3);
    let is_held = most * 100 <= rate * 105 && mean * 100 >= rate * 95;
    expect(is_held, format!("P3_calls_within_limits: {mean} calls a minute and at most {most}, instead of {rate}"))?;

    let clients = |count| vec![(MS, 0); count as usize];
    let below = run(Limit::ConcurrentInvocations, concurrency, clients(concurrency * 9 / 10), &mut rng);
    expect(
        below.refused == 0,
        format!("P4_no_throttle_below_limit: {} refusals below {concurrency} at once", below.refused),
    )?;
    let most = run(Limit::ConcurrentInvocations, concurrency, clients(concurrency * 3), &mut rng).most_at_once;
    expect(most == concurrency, format!("P3_calls_within_limits: {most} calls at once, instead of {concurrency}"))
}

/// Three minutes with the same times in each: spread out or in bursts. The callers stay, spread or wander.
fn arrivals(per_minute: u64, rng: &mut Rng) -> Vec<(u64, usize)> {
    let (bursts, spread) = ([60, 6, 2][rng.index(3)], rng.index(4));
    let times: Vec<_> = (0..per_minute).map(|_| rng.below(bursts) * (MINUTE / bursts) + rng.below(SECOND)).collect();
    let all = (0..3).flat_map(|minute| times.iter().map(move |at| minute * MINUTE + at));
    all.map(|at| {
        (at, [0, rng.index(NODES), rng.index(20).saturating_sub(15), (at / (7 * SECOND)) as usize % NODES][spread])
    })
    .collect()
}

/// Against a limit on concurrent calls, each arrival is a client that calls again at any node.
fn run(limit: Limit, most: u64, arrivals: Vec<(u64, usize)>, rng: &mut Rng) -> Outcome {
    let (mut cluster, is_closed_loop) = (Cluster::new(NODES, Config::default()), limit == Limit::ConcurrentInvocations);
    cluster
        .nodes
        .iter_mut()
        .flatten()
        .for_each(|node| node.set_limits(NAMESPACE, Arc::new(Limits::of([(limit, most)]))));
    arrivals.into_iter().for_each(|(due, at)| cluster.events.push(due, (at, Event::Own(Call::Arrives))));
    let (mut outcome, mut number, mut at_once) = (Outcome::default(), 0, 0);
    while let Some((at, event)) = cluster.next(if is_closed_loop { 10 * SECOND } else { 3 * MINUTE }) {
        match cluster.deliver(at, event) {
            Some((node, Call::Arrives)) => {
                number += 1;
                node.on_call(NAMESPACE, number, 1);
            }
            Some((node, Call::Ends(call))) => {
                at_once -= 1;
                node.on_call_end(NAMESPACE, call, 1);
            }
            None => {}
        }
        while let Some(Decision::Admission { call, throttle }) =
            cluster.decide(at, || (!rng.chance(1)).then(|| rng.within(100, 3 * MS)))
        {
            let ends = cluster.now + rng.within(MS, 200 * MS);
            if throttle.is_none() {
                at_once += 1;
                outcome.admitted_at.push(cluster.now);
                outcome.most_at_once = outcome.most_at_once.max(at_once);
                cluster.events.push(ends, (at, Event::Own(Call::Ends(call))));
            }
            outcome.refused += u64::from(throttle.is_some());
            if is_closed_loop {
                cluster.events.push(ends, (rng.index(NODES), Event::Own(Call::Arrives)));
            }
        }
    }
    outcome
}
