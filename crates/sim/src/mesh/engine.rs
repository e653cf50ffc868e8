//! A model of a container engine: containers and their runs.

use std::collections::BTreeMap;

use embermesh_core::history::Fact;
use embermesh_core::input::{RunEnd, StartFailure};
use embermesh_core::time::MS;
use embermesh_core::{ActivationId, Input, RunId};

use super::growth::Memory;
use super::plan::Fate;
use super::world::{Event, World};
use crate::effect::EngineCall;

#[derive(Default)]
pub(crate) struct Container {
    up: bool,
    dead: bool,
    /// Its node has been told of a database outside a volume.
    pub(crate) has_data: bool,
    /// Runs in progress, each with whether its node has given it up.
    pub(crate) runs: BTreeMap<RunId, bool>,
    /// `None` if the container is charged its limit.
    pub(crate) memory: Option<Memory>,
}

pub(crate) enum EngineEvent {
    /// A container changes its state, and its node receives this input.
    Lifecycle(Input),
    /// The container responds. Its node receives the response a little later.
    Answers {
        container: u64,
        run: RunId,
    },
    /// A stalled container would have responded. The run times out when it has no tries left.
    Stalls {
        container: u64,
        run: RunId,
        tries: u32,
    },
    JobBegins {
        container: u64,
    },
    JobEnds {
        container: u64,
    },
    /// The container sends the head or a piece of a stream.
    Streams {
        container: u64,
        run: RunId,
    },
    TimesOut {
        container: u64,
        run: RunId,
    },
    /// The connection to the container breaks.
    Breaks {
        container: u64,
        run: RunId,
    },
    Ends {
        container: u64,
        run: RunId,
        end: RunEnd,
    },
}

impl World {
    pub(crate) fn engine_after(&mut self, host: usize, delay: u64, event: EngineEvent) {
        let epoch = self.hosts[host].epoch;
        self.after(delay, Event::Engine { host, epoch, event });
    }

    pub(crate) fn call_engine(&mut self, host: usize, container: u64, call: EngineCall) {
        let (delay, fails) = match call {
            EngineCall::Start => {
                let memory = self.first_memory(host, container);
                self.hosts[host].driver.containers.insert(container, Container { memory, ..Container::default() });
                (5 * MS + self.random.below(40 * MS), self.chance(40))
            }
            EngineCall::Allow(_) => (self.random.below(20 * MS), self.chance(10)),
            EngineCall::Pause => (MS + self.random.below(40 * MS), self.chance(30)),
            EngineCall::Resume => (MS + self.random.below(20 * MS), self.chance(30)),
            // It ends before the start that may take it.
            EngineCall::StartCell => (self.random.below(5 * MS), self.chance(40)),
            EngineCall::Remove | EngineCall::RemoveCell => (MS + self.random.below(60 * MS), false),
        };
        let mut result = call.result(container, !fails);
        if let Input::PauseEnded { charge_mb: Some(charge_mb), .. } = &mut result {
            // Some containers hold so much that they have to be removed for others.
            *charge_mb <<= 2 * (container % 3);
        }
        self.engine_after(host, delay, EngineEvent::Lifecycle(result));
        if call == EngineCall::Pause && self.hosts[host].config.swap_mb > 0 {
            self.page_out(host, container);
        }
    }

    /// The kernel pages some of the container out, at any time. Meanwhile the swap may have filled up or gone.
    fn page_out(&mut self, host: usize, container: u64) {
        let swap_mb = self.random.below(256);
        let size_mb = if self.chance(100) { self.random.below(300) } else { 300 };
        for input in [
            Input::SwapMeasured { container, swap_mb },
            Input::HostSwapMeasured { size_mb, written_mb: swap_mb, faults: 256 * swap_mb },
        ] {
            let delay = self.random.below(100 * MS);
            self.engine_after(host, delay, EngineEvent::Lifecycle(input));
        }
    }

    pub(crate) fn start_run(&mut self, host: usize, container: u64, run: RunId, activation: ActivationId) {
        let Some(body) = self.bodies.get_mut(&activation) else { return };
        body.tries += 1;
        let (service_us, fate, tries) = (body.service_us, body.fate, body.tries);
        let timeout_us = 400 * MS;
        let entry = self.hosts[host].driver.containers.get_mut(&container).filter(|c| c.up && !c.dead);
        let refuses = fate == Fate::NeverStartsOnce && tries == 1;
        let Some(entry) = entry.filter(|_| !refuses) else {
            self.note("never started");
            let delay = self.random.below(3 * MS);
            return self.engine_after(host, delay, EngineEvent::Ends { container, run, end: RunEnd::NeverStarted });
        };
        entry.runs.insert(run, false);
        self.record(host, Fact::Entered { container, run });
        self.change_memory(host, container);
        if fate == Fate::Streams {
            let delay = self.random.below(100 * MS);
            self.engine_after(host, delay, EngineEvent::Streams { container, run });
        }
        let event = match fate {
            Fate::TooLong => EngineEvent::TimesOut { container, run },
            Fate::Lost => EngineEvent::Breaks { container, run },
            _ => EngineEvent::Answers { container, run },
        };
        let delay = if fate == Fate::TooLong { timeout_us } else { service_us };
        self.engine_after(host, delay, event);
    }

    /// Kills a container. Its node and the callers of its runs are notified in any order.
    pub(crate) fn kill(&mut self, host: usize, nth: usize) {
        let containers = &mut self.hosts[host].driver.containers;
        let up: Vec<u64> = containers.iter().filter(|(_, c)| c.up && !c.dead).map(|(n, _)| *n).collect();
        let Some(number) = up.get(nth % up.len().max(1)).copied() else { return };
        self.note("container died");
        self.die(host, number);
        let delay = self.random.below(10 * MS);
        self.engine_after(host, delay, EngineEvent::Lifecycle(Input::ContainerDied { container: number }));
    }

    fn die(&mut self, host: usize, container: u64) {
        let Some(entry) = self.hosts[host].driver.containers.get_mut(&container) else { return };
        entry.dead = true;
        for (run, given_up) in std::mem::take(&mut entry.runs) {
            self.record(host, Fact::Left { container, run });
            if !given_up {
                let delay = self.random.below(10 * MS);
                self.engine_after(host, delay, EngineEvent::Ends { container, run, end: RunEnd::Lost });
            }
        }
    }

    pub(crate) fn engine_event(&mut self, host: usize, event: EngineEvent) {
        match event {
            EngineEvent::Lifecycle(input @ Input::ContainerCreated { container }) => {
                self.deliver(host, input);
                let delay = 10 * MS + self.random.below(90 * MS);
                let failed = Input::ContainerFailed { container, failure: StartFailure::Init };
                let next = if self.chance(40) { failed } else { Input::ContainerReady { container } };
                self.engine_after(host, delay, EngineEvent::Lifecycle(next));
            }
            EngineEvent::Lifecycle(input @ Input::ContainerReady { container }) => {
                self.hosts[host].driver.containers.entry(container).and_modify(|entry| entry.up = true);
                self.deliver(host, input);
            }
            EngineEvent::Lifecycle(input @ Input::RemoveEnded { container }) => {
                self.die(host, container);
                self.hosts[host].driver.containers.remove(&container);
                self.deliver(host, input);
            }
            EngineEvent::Lifecycle(Input::AllowEnded { container, allowance_mb: Some(mb) }) => {
                self.allow(host, container, mb)
            }
            EngineEvent::Lifecycle(input) => self.deliver(host, input),
            EngineEvent::Answers { container, run } if self.is_stalled(host, container) => {
                self.engine_event(host, EngineEvent::Stalls { container, run, tries: 10 });
            }
            EngineEvent::Stalls { container, run, tries } => {
                let next = match tries {
                    _ if !self.is_stalled(host, container) => EngineEvent::Answers { container, run },
                    0 => EngineEvent::TimesOut { container, run },
                    _ => EngineEvent::Stalls { container, run, tries: tries - 1 },
                };
                self.report_memory(host, container);
                self.engine_after(host, 30 * MS, next);
            }
            EngineEvent::Answers { container, run } => {
                let entry = self.hosts[host].driver.containers.get_mut(&container);
                if entry.and_then(|c| c.runs.remove(&run)).is_none() {
                    return;
                }
                let end = RunEnd::Answered;
                self.record(host, Fact::Left { container, run });
                let delay = self.random.below(5 * MS);
                self.engine_after(host, delay, EngineEvent::Ends { container, run, end });
            }
            EngineEvent::JobBegins { container } => self.deliver(host, Input::BusyBegan { container }),
            EngineEvent::JobEnds { container } => self.deliver(host, Input::BusyEnded { container }),
            EngineEvent::Streams { container, run } => self.stream_moves(host, container, run),
            EngineEvent::TimesOut { container, run } => {
                self.note("over its time-out");
                self.give_up(host, container, run, RunEnd::TimedOut);
            }
            EngineEvent::Breaks { container, run } => self.give_up(host, container, run, RunEnd::Lost),
            EngineEvent::Ends { container, run, end } => self.run_ends(host, container, run, end),
        }
    }

    /// Reports a run as timed out or lost. The run continues in its container.
    fn give_up(&mut self, host: usize, container: u64, run: RunId, end: RunEnd) {
        let entry = self.hosts[host].driver.containers.get_mut(&container);
        let Some(given_up) = entry.and_then(|c| c.runs.get_mut(&run)) else { return };
        *given_up = true;
        self.run_ends(host, container, run, end);
    }
}
