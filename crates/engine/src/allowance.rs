//! Keeps a running container within its allowance, and reports what it holds, for any engine.
//!
//! ```text
//!           7/8 of the allowance     just below the allowance
//! calm ────────────────────────► near ──────────────────► stalled: frozen until a raise
//! reported when it changes       reported at once, and then each second
//! ```
//!
//! A program takes a MB in less than a millisecond. So each container has a thread, which sleeps until the kernel
//! rings its [`Bell`], and which no other container and no busy runtime can hold up. It also looks each second, unless the
//! container is steady: then the [`Lookout`] does that.

mod bell;
mod lookout;
mod thresholds;

use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{io, thread};

use embermesh_host::supervision::Vital;
use nix::sys::eventfd::EventFd;
use parking_lot::Mutex;
use tokio::sync::mpsc::Sender;

use crate::cgroup::{MemoryController, write};
use crate::shared_limit::check_swappiness;
use crate::{ContainerSpec, EngineEvent, HostSwap, MemoryUse};
use bell::{Bell, Lines};
pub(crate) use lookout::Lookout;
use thresholds::JITTER_BYTES;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A calm container is steady once it has stayed the same for so long.
const STEADY_AFTER: Duration = Duration::from_secs(3);
/// For what no counter shows, such as its helpers.
const STEADY_LOOK_EVERY: Duration = Duration::from_secs(300);
/// After a failed look, or a report that found the channel full.
const RETRY: Duration = Duration::from_millis(20);
const SET_DEADLINE: Duration = Duration::from_secs(10);
/// A container is stalled so far below its allowance, since it grows on until it is frozen.
const BRAKING_MB: u64 = 4;
/// It is near its allowance at least so far before that, so that slow growth gets a raise without a stall.
const LEAST_WARNING_MB: u64 = 2;
const STACK_BYTES: usize = 256 << 10;

/// One container's allowance. Until [`Allowance::enforce`] has succeeded, only the container's limit applies.
#[derive(Debug, Default)]
pub(crate) struct Allowance(OnceLock<Arc<Guard>>);

/// What the allowances of one engine share.
#[derive(Debug, Clone)]
pub(crate) struct Watchers {
    pub(crate) events: Sender<EngineEvent>,
    pub(crate) lookout: Lookout,
}

/// The parts of a container's cgroup that enforce an allowance.
#[derive(Debug)]
pub(crate) struct Brake {
    memory: MemoryController,
    /// `cgroup.freeze` of v2. Processes that v1 has frozen can't be killed.
    freezer: PathBuf,
    may_swap: bool,
}

impl Allowance {
    /// Does nothing if `spec` has no allowance, or if one is in force. The container must be running unless `is_paused`.
    pub(crate) fn enforce(
        &self,
        spec: &ContainerSpec,
        is_paused: bool,
        watchers: Watchers,
        brake: impl FnOnce() -> io::Result<Brake>,
    ) -> io::Result<()> {
        let Some(allowance_mb) = spec.allowance_mb.filter(|_| self.0.get().is_none()) else { return Ok(()) };
        let brake = brake()?;
        let bell = if brake.swaps(spec.memory_mb) { Bell::silent(&brake.memory) } else { Bell::new(&brake.memory) }?;
        let guard = Arc::new(Guard {
            id: spec.id.clone(),
            limit_mb: spec.memory_mb,
            used: spec.memory_use.clone(),
            brake,
            rope: bell.rope(),
            watchers,
            state: Mutex::new(State {
                allowance_mb,
                is_paused,
                is_starting: spec.service.is_some(),
                ..State::default()
            }),
        });
        // The answer to its first report has to find the guard.
        let _no_look_yet = guard.state.lock();
        let watching = guard.clone();
        thread::Builder::new().name("allowance".into()).stack_size(STACK_BYTES).spawn(move || watching.watch(bell))?;
        self.0.get_or_init(|| guard.clone());
        Ok(())
    }

    /// See [`Growth::allow`](crate::Growth::allow). Blocks.
    ///
    /// The container's thread does the work. The caller might lose its processor while it holds the lock.
    pub(crate) fn set(&self, allowance_mb: u64) -> u64 {
        let Some(guard) = self.0.get() else { return allowance_mb };
        let (done, until_done) = sync_channel(1);
        guard.change(|state| state.asked = (!state.has_ended).then_some((allowance_mb, done)));
        until_done.recv_timeout(SET_DEADLINE).unwrap_or_else(|_| {
            guard.change(|state| {
                state.asked = None;
                state.allowance_mb
            })
        })
    }

    pub(crate) fn end_start(&self) {
        if let Some(guard) = self.0.get() {
            guard.change(|state| state.is_starting = false);
        }
    }

    /// `None` if only the limit applies.
    pub(crate) fn mb(&self) -> Option<u64> {
        Some(self.0.get()?.state.lock().allowance_mb)
    }

    pub(crate) fn held_mb(&self) -> Option<u64> {
        let guard = self.0.get()?;
        let held_mb = guard.measure().ok()?.held_mb;
        Some(if guard.used.is_stalled() { guard.counted_mb(held_mb, self.mb()?) } else { held_mb })
    }

    /// Leaves the freezer to the engine's pause, until [`Allowance::resume`].
    pub(crate) fn pause(&self) {
        if let Some(guard) = self.0.get() {
            let mut state = guard.state.lock();
            state.is_paused = true;
            guard.end_steadiness(&mut state);
            guard.used.note_stall(false);
        }
    }

    /// The same for Docker with cgroup v2, which refuses to pause a container that is frozen. `memory.high` still slows it.
    pub(crate) fn pause_thawed(&self) -> io::Result<()> {
        self.pause();
        self.0.get().map_or(Ok(()), |guard| guard.freeze(&mut guard.state.lock(), false))
    }

    /// Takes the freezer back. Calls `thaw` unless the container has to stay stalled.
    pub(crate) fn resume(&self, thaw: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let Some(guard) = self.0.get() else { return thaw() };
        guard.change(|state| {
            state.is_paused = false;
            guard.apply(state)?;
            if state.has_frozen { Ok(()) } else { thaw() }
        })
    }

    /// Ends the enforcement for good, and lets a stalled container go on.
    pub(crate) fn lift(&self) -> io::Result<()> {
        let Some(guard) = self.0.get() else { return Ok(()) };
        guard.change(|state| {
            state.has_ended = true;
            guard.used.note_stall(false);
            guard.freeze(state, false).and(guard.brake.memory.throttle_above(None))
        })
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        if let Some(guard) = self.0.get() {
            guard.change(|state| state.has_ended = true);
        }
    }
}

impl Brake {
    /// `unified` is the container's folder in the v2 hierarchy.
    pub(crate) fn new(memory: &MemoryController, unified: Option<&Path>, may_swap: bool) -> io::Result<Self> {
        let freezer = unified.map(|folder| folder.join("cgroup.freeze")).filter(|file| file.exists());
        let lack = "containers lack the freezer of cgroup v2, which needs Linux 5.2 and a mounted cgroup2";
        let freezer = freezer.ok_or_else(|| io::Error::other(lack))?;
        Ok(Self { memory: memory.clone(), freezer, may_swap })
    }

    /// Whether the swap would take all that the container may overshoot, so that a look each second is enough.
    fn swaps(&self, limit_mb: u64) -> bool {
        self.may_swap
            && check_swappiness(self.memory.version).is_ok()
            && HostSwap::read().free_mb.min(self.memory.parent().allowed_swap_mb()) >= limit_mb
    }

    /// Fails if the kernel would not tell of this cgroup's growth.
    pub(crate) fn check(&self) -> io::Result<()> {
        Bell::new(&self.memory).map(drop)
    }

    /// Undoes what an agent that was killed has left. With cgroup v2, the freezer of a paused container is Docker's.
    pub(crate) fn release(&self, is_paused: bool) -> io::Result<()> {
        let is_dockers = is_paused && self.freezer.starts_with(&self.memory.folder);
        if !is_dockers && std::fs::read_to_string(&self.freezer)?.trim() == "1" {
            write(&self.freezer, 0)?;
        }
        self.end_throttling()
    }

    pub(crate) fn end_throttling(&self) -> io::Result<()> {
        if self.memory.is_throttled() { self.memory.throttle_above(None) } else { Ok(()) }
    }
}

/// What a container's thread shares with the engine.
#[derive(Debug)]
struct Guard {
    id: Arc<str>,
    limit_mb: u64,
    used: Arc<MemoryUse>,
    brake: Brake,
    rope: Arc<EventFd>,
    watchers: Watchers,
    /// Locked while the cgroup is written to.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    allowance_mb: u64,
    /// The next allowance, and who waits to hear which one is in force.
    asked: Option<(u64, SyncSender<u64>)>,
    held_mb: u64,
    is_paused: bool,
    /// A service, until it is ready.
    is_starting: bool,
    has_frozen: bool,
    has_ended: bool,
    reported_mb: u64,
    reported_at: Option<Instant>,
    /// Since the last change of the allowance, or resume.
    reported_level: Level,
    /// The first of the latest readings that are calm and alike.
    calm_since: Option<(Reading, Instant)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    #[default]
    Calm,
    Near,
    Stalled,
}

#[derive(Debug, Clone, Copy)]
struct Reading {
    held_mb: u64,
    /// What the kernel counts for the cgroup, with cached files.
    total_bytes: u64,
    cache_bytes: u64,
}

impl Guard {
    fn watch(&self, mut bell: Bell) {
        let _vital = Vital;
        run_ahead_of_containers();
        loop {
            let mut state = self.state.lock();
            if let Some((allowance_mb, done)) = state.asked.take() {
                self.allow(&mut state, allowance_mb);
                done.send(state.allowance_mb).ok();
            }
            if state.has_ended {
                return self.end_steadiness(&mut state);
            }
            let rest = match (!state.is_paused).then(|| self.look(&mut state, &mut bell)).transpose() {
                Ok(rest) => rest,
                Err(_) if !self.brake.memory.folder.exists() => {
                    state.has_ended = true;
                    return self.end_steadiness(&mut state);
                }
                Err(error) => {
                    tracing::debug!(container = %self.id, %error, "cannot check a container's allowance");
                    Some(RETRY)
                }
            };
            drop(state);
            bell.wait(rest);
        }
    }

    fn allow(&self, state: &mut State, allowance_mb: u64) {
        if allowance_mb > state.allowance_mb {
            state.allowance_mb = allowance_mb.min(self.limit_mb);
        } else if let Ok(Reading { held_mb, .. }) = self.measure()
            && held_mb < stall_mb(allowance_mb)
        {
            state.held_mb = held_mb;
            state.allowance_mb = allowance_mb;
        } else {
            // The caller's figure is out of date.
            state.reported_mb = 0;
        }
    }

    /// Returns when to look again, unless the bell rings.
    fn look(&self, state: &mut State, bell: &mut Bell) -> io::Result<Duration> {
        let reading = self.measure()?;
        state.held_mb = self.counted_mb(reading.held_mb, state.allowance_mb);
        // Before a thaw, or the container would run into the old `memory.high`.
        let next_look = match self.level(state) {
            Level::Stalled => Ok(None),
            Level::Calm | Level::Near => bell.set(self.lines(state, &reading), state.is_starting),
        };
        self.apply(state)?;
        let next_report = self.report(state);
        let next_look = next_look?;
        // Memory may take the place of cached files. The lookout would miss that, so all of them have to fit.
        let is_guarded = state.held_mb + reading.cache_bytes.div_ceil(1 << 20) <= calm_mb(state.allowance_mb);
        let is_settled = self.level(state) == Level::Calm && state.held_mb == state.reported_mb && !state.is_starting;
        if !is_guarded || !is_settled {
            self.end_steadiness(state);
        } else if self.note_calm(state, reading) && next_look.is_none() {
            return Ok(STEADY_LOOK_EVERY);
        }
        Ok(next_look.map_or(next_report, |next_look| next_look.min(next_report)))
    }

    /// Returns whether the lookout had the container before this reading, so that no change lies between the two.
    fn note_calm(&self, state: &mut State, reading: Reading) -> bool {
        let is_alike = |first: &Reading| {
            first.total_bytes.abs_diff(reading.total_bytes) <= JITTER_BYTES
                && first.held_mb.abs_diff(reading.held_mb) <= 1
        };
        match state.calm_since.filter(|(first, _)| is_alike(first)) {
            Some(_) if self.used.steady_since().is_some() => return true,
            Some((_, since)) if since.elapsed() < STEADY_AFTER => {}
            // If this fails, the thread keeps looking.
            Some(_) => drop(self.watchers.lookout.add(self)),
            None => {
                self.end_steadiness(state);
                state.calm_since = Some((reading, Instant::now()));
            }
        }
        false
    }

    fn end_steadiness(&self, state: &mut State) {
        state.calm_since = None;
        self.used.set_steady_since(None);
    }

    /// The thread then looks at once, and reports a container that is near its allowance again.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        state.reported_level = Level::Calm;
        let outcome = change(&mut state);
        drop(state);
        self.rope.write(1).ok();
        outcome
    }

    fn measure(&self) -> io::Result<Reading> {
        let usage = self.brake.memory.usage_while_running()?;
        let held_mb = (usage.held + usage.swapped + self.used.outside_bytes()).div_ceil(1 << 20);
        Ok(Reading {
            held_mb: held_mb.min(self.limit_mb),
            total_bytes: usage.held + usage.cache,
            cache_bytes: usage.cache,
        })
    }

    /// A container that has to be stalled counts as holding all of its allowance.
    fn counted_mb(&self, held_mb: u64, allowance_mb: u64) -> u64 {
        let has_to_stall = allowance_mb < self.limit_mb && held_mb >= stall_mb(allowance_mb);
        if has_to_stall { held_mb.max(allowance_mb) } else { held_mb }
    }

    fn level(&self, state: &State) -> Level {
        if state.held_mb >= state.allowance_mb && state.allowance_mb < self.limit_mb {
            Level::Stalled
        } else if state.held_mb > calm_mb(state.allowance_mb) {
            Level::Near
        } else {
            Level::Calm
        }
    }

    fn apply(&self, state: &mut State) -> io::Result<()> {
        if state.is_paused || state.has_ended {
            return Ok(());
        }
        let is_stalled = self.level(state) == Level::Stalled;
        self.freeze(state, is_stalled)?;
        self.used.note_stall(is_stalled);
        Ok(())
    }

    /// A freeze is repeated, since others may thaw. Only its own freeze is undone, since others may pause.
    fn freeze(&self, state: &mut State, frozen: bool) -> io::Result<()> {
        if frozen || state.has_frozen {
            write(&self.brake.freezer, u8::from(frozen))?;
        }
        state.has_frozen = frozen;
        Ok(())
    }

    /// Returns when the next report may be due.
    fn report(&self, state: &mut State) -> Duration {
        let level = self.level(state);
        let due_in = state.reported_at.map_or(Duration::ZERO, |at| REPORT_INTERVAL.saturating_sub(at.elapsed()));
        if level == Level::Calm && state.held_mb == state.reported_mb {
            return REPORT_INTERVAL;
        }
        if level <= state.reported_level && !due_in.is_zero() {
            return due_in;
        }
        // An exit that waits for room in the channel gets it first.
        if self.watchers.events.try_send(EngineEvent::Held { id: self.id.clone(), held_mb: state.held_mb }).is_err() {
            return RETRY;
        }
        state.reported_mb = state.held_mb;
        state.reported_at = Some(Instant::now());
        state.reported_level = level;
        REPORT_INTERVAL
    }

    /// `None` at the limit.
    fn lines(&self, state: &State, reading: &Reading) -> Option<Lines> {
        let total_at = |held_mb: u64| (reading.cache_bytes + (held_mb << 20)).saturating_sub(self.used.outside_bytes());
        let next_mb = match self.level(state) {
            Level::Calm => calm_mb(state.allowance_mb),
            Level::Near | Level::Stalled => stall_mb(state.allowance_mb).saturating_sub(1),
        };
        (state.allowance_mb < self.limit_mb).then(|| Lines {
            total: reading.total_bytes,
            cache: reading.cache_bytes,
            next_level: total_at(next_mb),
            allowance: total_at(stall_mb(state.allowance_mb)),
        })
    }
}

/// An ordinary thread waits for a processor while containers grow: 16 of them overshot by about 100 MB together.
/// This one sleeps between any two looks. It keeps its priority if the host refuses both requests.
#[allow(unsafe_code, reason = "nix wraps neither call")]
fn run_ahead_of_containers() {
    // SAFETY: `sched_param` consists of integers, and the call only reads it. Both calls affect only this thread.
    unsafe {
        let mut lowest_real_time: libc::sched_param = std::mem::zeroed();
        lowest_real_time.sched_priority = 1;
        if libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_FIFO, &lowest_real_time) != 0 {
            libc::setpriority(libc::PRIO_PROCESS, 0, -20);
        }
    }
}

/// The most that a container holds without being near its allowance.
fn calm_mb(allowance_mb: u64) -> u64 {
    (allowance_mb * 7 / 8).min(stall_mb(allowance_mb).saturating_sub(LEAST_WARNING_MB + 1))
}

fn stall_mb(allowance_mb: u64) -> u64 {
    allowance_mb.saturating_sub(BRAKING_MB)
}
