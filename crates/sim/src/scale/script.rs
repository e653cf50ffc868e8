//! The yardstick's loads. They are written out ahead, so that every set-up gets the same calls.

use std::collections::BTreeMap;

use embermesh_core::Micros;
use embermesh_core::time::{MS, SECOND};

use crate::rng::Rng;

const TRACE: &str = include_str!("../../traces/azure-2019-one-hour.csv");
const MINUTE: Micros = 60 * SECOND;
const RUSH_AT: Micros = 20 * MINUTE;
const RESTART_AT: Micros = 45 * MINUTE;
const JOIN_AT: Micros = 10 * MINUTE;
/// A schedule tells its node of a tick so long before, as the agent's scheduler does.
const FORECASTS_S: [u64; 6] = [180, 150, 120, 90, 60, 30];

/// The calls that are reported together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The trace's calls from clients.
    Trace,
    /// The trace's timers, as schedules.
    Ticks,
    Rush,
    /// All calls from the beginning of the rolling restart on.
    Restart,
    /// All calls after a late node has joined.
    Joined,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Function {
    pub(super) start_us: Micros,
    pub(super) held_mb: u64,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    Call { action: usize, runs_us: Micros, is_tick: bool, part: Part },
    Forecast { action: usize, in_us: Micros },
    Kill { node: usize },
    Restart { node: usize },
    Join { node: usize },
}

#[derive(Debug, Default)]
pub(super) struct Script {
    pub(super) functions: Vec<Function>,
    pub(super) steps: Vec<(Micros, Step)>,
    /// The functions from this one on belong to a second namespace.
    pub(super) second_team: Option<usize>,
}

impl Function {
    /// Starts of 10 ms to 60 s and sizes of 10 MB to 2 GB, evenly on a log scale. Larger ones tend to start slower.
    fn draw(random: &mut Rng) -> Self {
        let slowness = random.unit();
        let size = (slowness + 0.5 * (random.unit() - 0.5)).clamp(0.0, 1.0);
        Self { start_us: (1e4 * 6_000_f64.powf(slowness)) as u64, held_mb: (10.0 * 204.8_f64.powf(size)) as u64 }
    }

    /// The default limit, or a quarter more than the function holds.
    pub(super) fn limit_mb(self) -> u64 {
        (self.held_mb * 5 / 4).max(256)
    }
}

impl Script {
    /// An hour of Azure's trace, with a rush in minute 20. From minute 45 on, one node a minute restarts.
    pub(super) fn hour(nodes: usize, seed: u64) -> Self {
        let (mut script, mut random) = (Self::default(), Rng::new(seed, "hour"));
        TRACE.lines().skip(1).for_each(|row| script.add_row(row, &mut random));
        let action = script.add_rush(RUSH_AT, 2 * SECOND, &mut random);
        script.steps.push((MINUTE, Step::Call { action, runs_us: SECOND, is_tick: false, part: Part::Rush }));
        script.steps.extend((0..nodes).map(|node| (RESTART_AT + node as u64 * MINUTE, Step::Restart { node })));
        script
    }

    pub(super) fn rush(start_us: Micros, seed: u64) -> Self {
        let mut script = Self::default();
        script.add_rush(2 * SECOND, start_us, &mut Rng::new(seed, "rush"));
        script
    }

    /// Half an hour in which the apps outgrow the first nodes. A new one comes every 20 s, starts in 2 to 10 s, holds 40 to
    /// 120 MB, and runs for about a second every 1 to 4 minutes. The last node joins in minute 10.
    pub(super) fn late_node(nodes: usize, seed: u64) -> Self {
        let mut script = Self::default();
        let mut random = Rng::new(seed, "late node");
        script.steps.push((JOIN_AT, Step::Join { node: nodes - 1 }));
        for action in 0..40 {
            let start_us = random.within(2 * SECOND, 10 * SECOND);
            script.functions.push(Function { start_us, held_mb: random.within(40, 120) });
            let gap_us = random.within(MINUTE, 4 * MINUTE);
            let mut at = (action as u64 + 1) * 20 * SECOND;
            while at < 30 * MINUTE {
                let part = if at < JOIN_AT { Part::Trace } else { Part::Joined };
                let runs_us = random.within(SECOND / 2, 3 * SECOND / 2);
                script.steps.push((at, Step::Call { action, runs_us, is_tick: false, part }));
                at += (random.exponential() * gap_us as f64) as u64;
            }
        }
        script
    }

    /// What one paused container of each function holds.
    pub(super) fn working_set_mb(&self) -> u64 {
        self.functions.iter().map(|function| function.held_mb).sum()
    }

    /// What the runs of the busiest minute are charged on average. With less, no set-up keeps up.
    pub(super) fn running_mb(&self) -> u64 {
        let mut minutes = BTreeMap::<_, u64>::new();
        for (at, step) in &self.steps {
            if let Step::Call { action, runs_us, .. } = step {
                *minutes.entry(at / MINUTE).or_default() += runs_us * self.functions[*action].limit_mb();
            }
        }
        minutes.into_values().max().unwrap_or(0) / MINUTE
    }

    /// The trace counts calls by the minute. Ticks are spread evenly over it, and other calls at random.
    fn add_row(&mut self, row: &str, random: &mut Rng) {
        let (action, phase, is_tick) = (self.functions.len(), random.unit(), row.contains(",timer,"));
        self.functions.push(Function::draw(random));
        let mut numbers = row.split(',').skip(2).map(|cell| cell.trim().parse::<u64>().unwrap_or(0));
        let mean_us = (numbers.next().unwrap_or(0) * MS).clamp(MS, 40 * SECOND);
        let mut last_at = 0;
        for (minute, calls) in (0..).zip(numbers) {
            for nth in 0..calls {
                let within = if is_tick { (nth as f64 + phase) / calls as f64 } else { random.unit() };
                let at = minute * MINUTE + (within * MINUTE as f64) as u64;
                let part = match at {
                    RESTART_AT.. => Part::Restart,
                    _ if is_tick => Part::Ticks,
                    _ => Part::Trace,
                };
                let runs_us = random.within(mean_us / 2, mean_us * 3 / 2);
                self.steps.push((at, Step::Call { action, runs_us, is_tick, part }));
                if is_tick {
                    let leads = FORECASTS_S.map(|seconds| (seconds * SECOND).min(at - last_at));
                    self.steps.extend(leads.map(|in_us| (at - in_us, Step::Forecast { action, in_us })));
                    last_at = at;
                }
            }
        }
    }

    /// Eight calls a second for a minute, which run for a second each. Returns their function.
    fn add_rush(&mut self, mut at: Micros, start_us: Micros, random: &mut Rng) -> usize {
        let action = self.functions.len();
        self.functions.push(Function { start_us, held_mb: 200 });
        for _ in 0..480 {
            at += (random.exponential() * 125_000.0) as u64;
            self.steps.push((at, Step::Call { action, runs_us: SECOND, is_tick: false, part: Part::Rush }));
        }
        action
    }
}
