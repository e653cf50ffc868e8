//! The property that the pool settles: a load that one paused container of each function could serve soon needs no start,
//! whatever came before. The seed draws the mesh, the load and the upset.

use embermesh_core::Micros;
use embermesh_core::time::{MS, SECOND};

use super::script::{Function, Part, Script, Step};
use super::{Load, Setting, run};
use crate::rng::Rng;

/// The default limit. Each node needs so much for one running container.
const LIMIT_MB: u64 = 256;
const UPSET_AT: Micros = 60 * SECOND;
const UPSET_US: Micros = 20 * SECOND;
/// The calls of so many seconds at the end are judged.
const JUDGED_S: u64 = 60;

/// What precedes the steady load, or interrupts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Upset {
    /// No function has a container.
    Reboot,
    /// Functions that have been called very often fill the pool, and get no further call.
    OtherLoad,
    /// One function needs all the memory for a while.
    Rush,
    /// A node loses its containers without a warning, and comes back.
    LostNode,
}

/// What became of the judged calls.
#[derive(Debug)]
pub struct Outcome {
    pub upset: Upset,
    pub nodes: usize,
    pub calls: usize,
    pub served: usize,
    /// Those that waited for less than a second.
    pub prompt: usize,
    pub started: u64,
}

pub(super) struct Case {
    upset: Upset,
    nodes: usize,
    memory_mb: u64,
    judged_from_s: u64,
    pub(super) script: Script,
}

impl Outcome {
    /// The functions hold `percent` of the memory that one running container at each node leaves.
    pub fn of(seed: u64, percent: u64, charges_use: bool) -> Self {
        let Case { upset, nodes, memory_mb, judged_from_s, script } = Case::draw(seed, percent);
        let report = run(&Setting {
            load: Load::Upset { percent },
            memory_mb: Some(memory_mb),
            charges_use,
            packs_gossip: false,
            warm_up_s: judged_from_s,
            seconds: JUDGED_S,
            ..Setting::new(nodes, 0, seed)
        });
        let calls =
            script.steps.iter().filter(|(_, step)| matches!(step, Step::Call { part: Part::Trace, .. })).count();
        let within =
            |us| report.later_waits.iter().filter(|(part, waited)| *part == Part::Trace && *waited < us).count();
        Self { upset, nodes, calls, served: within(60 * SECOND), prompt: within(SECOND), started: report.started }
    }

    /// Random calls that come together may still earn a function a second container.
    pub fn has_settled(&self) -> bool {
        self.started <= 2 && self.served == self.calls && self.prompt * 100 >= self.calls * 99
    }
}

impl Case {
    pub(super) fn draw(seed: u64, percent: u64) -> Self {
        let mut random = Rng::new(seed, "settling");
        let upset = [Upset::Reboot, Upset::OtherLoad, Upset::Rush, Upset::LostNode][seed as usize % 4];
        let nodes = random.within(1, 3);
        let memory_mb = random.within(3 * LIMIT_MB, 5 * LIMIT_MB);
        let room_mb = nodes * (memory_mb - LIMIT_MB) * percent / 100;
        let slowest_us = random.within(SECOND, 8 * SECOND);
        let mut script = Script::default();
        while script.working_set_mb() <= room_mb {
            let start_us = random.within(slowest_us / 4, slowest_us);
            script.functions.push(Function { start_us, held_mb: random.within(20, 80) });
        }
        script.functions.pop();
        // The nodes get the time to start each function three times, one after the other.
        let starts_us = script.functions.iter().map(|function| function.start_us).sum::<u64>() / nodes;
        let judged_from_s = (2 * UPSET_AT + UPSET_US + 3 * starts_us) / SECOND;
        let mut case = Self { upset, nodes: nodes as usize, memory_mb, judged_from_s, script };
        case.add_load(&mut random);
        // Half of the cases of each upset have two namespaces. The other load is then the second one's.
        case.script.second_team = (seed % 8 >= 4).then_some(case.script.functions.len() / 2);
        case
    }

    fn add_load(&mut self, random: &mut Rng) {
        let count = self.script.functions.len();
        let from = if matches!(self.upset, Upset::Reboot | Upset::OtherLoad) { UPSET_AT } else { 2 * SECOND };
        for action in 0..count {
            let gap_us = random.within(2 * SECOND, 8 * SECOND);
            self.add_calls(action, from..(self.judged_from_s + JUDGED_S) * SECOND, gap_us, 10 * MS, random);
        }
        match self.upset {
            Upset::Reboot => {}
            Upset::OtherLoad => {
                self.script.functions.extend_from_within(..);
                (count..2 * count)
                    .for_each(|other| self.add_calls(other, 2 * SECOND..UPSET_AT, SECOND / 2, MS, random));
            }
            Upset::Rush => self.add_calls(0, UPSET_AT..UPSET_AT + UPSET_US, 100 * MS, SECOND / 2, random),
            Upset::LostNode => self.script.steps.push((UPSET_AT, Step::Kill { node: 0 })),
        }
    }

    fn add_calls(
        &mut self,
        action: usize,
        during: std::ops::Range<Micros>,
        gap_us: Micros,
        runs_us: Micros,
        random: &mut Rng,
    ) {
        let mut at = during.start + random.below(gap_us);
        while at < during.end {
            let part = if at >= self.judged_from_s * SECOND { Part::Trace } else { Part::Rush };
            self.script.steps.push((at, Step::Call { action, runs_us, is_tick: false, part }));
            at += (random.exponential() * gap_us as f64) as u64;
        }
    }
}
