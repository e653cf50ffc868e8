//! Measures, pauses and resumes the processes of a started container: through its cgroup if it has one, else through
//! /proc and signals. All calls block.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use embermesh_core::node::PageOut;
use nix::sys::signal::Signal;
use parking_lot::Mutex;

use super::cgroups::Cgroup;
use super::freeze::{self, FreezeError};
use super::members::{self, Scope};
use crate::allowance::{Allowance, Watchers};
use crate::cgroup::Version;
use crate::cpu_weight::CpuWeight;
use crate::memory::{Account, Held, OOM_EXIT_WINDOW};
use crate::page_out::page_out;
use crate::resident::{self, Resident};
use crate::waking::let_catch_up;
use crate::{ContainerSpec, Paged, start_pages};

#[derive(Debug)]
pub(super) struct Control {
    supervisor: i32,
    pub(super) scope: Scope,
    pub(super) cgroup: Option<Cgroup>,
    account: Account,
    /// The bound on tasks, unless the kernel enforces it.
    sampled_tasks: Option<u64>,
    /// It may have files in memory there.
    folder: PathBuf,
    /// A confined container has a root and a `/dev/shm` of its own.
    confined: bool,
    /// A service outlives the children that the kernel kills.
    is_service: bool,
    pub(super) allowance: Allowance,
    /// Locked during a pause or a resume.
    state: Mutex<State>,
    /// How many of a service's processes the kernel has killed for memory, and when the last of them was noticed.
    kills: Mutex<Option<(u64, Instant)>>,
    /// The engine itself has killed one since the service was last told.
    has_killed: AtomicBool,
}

#[derive(Debug)]
enum State {
    Running,
    Frozen { charge_mb: u64 },
    Stopped { charge_mb: u64, pids: Vec<i32> },
}

/// How much watching a container needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    Running,
    /// It can grow only if something continues it, such as a timer of its own.
    Stopped,
}

impl Control {
    pub(super) fn new(
        supervisor: i32,
        cgroup: Option<Cgroup>,
        spec: &ContainerSpec,
        folder: &Path,
        confined: bool,
    ) -> Self {
        // No code of the action has run yet.
        let kernel_limits_tasks = cgroup.as_ref().is_some_and(|cgroup| cgroup.limit_tasks(spec.guards.tasks).is_ok());
        if let Some(cgroup) = cgroup.as_ref().filter(|_| spec.service.is_some()) {
            cgroup.memory.kill_singly();
        }
        Self {
            supervisor,
            scope: Scope::of(supervisor),
            cgroup,
            account: Account::new(spec),
            sampled_tasks: (!kernel_limits_tasks).then_some(spec.guards.tasks),
            folder: folder.to_owned(),
            confined,
            is_service: spec.service.is_some(),
            allowance: Allowance::default(),
            state: Mutex::new(State::Running),
            kills: Mutex::default(),
            has_killed: AtomicBool::default(),
        }
    }

    pub(super) fn enforce_allowance(&self, spec: &ContainerSpec, watchers: Watchers) {
        let brake = || {
            let cgroup = self.cgroup.as_ref().ok_or_else(|| io::Error::other("it has no cgroup"))?;
            self.measure();
            cgroup.brake()
        };
        let is_paused = !matches!(*self.state.lock(), State::Running);
        if let Err(error) = self.allowance.enforce(spec, is_paused, watchers, brake) {
            tracing::warn!(container = %spec.id, %error, "a container is charged its limit");
        }
    }

    /// Takes over a container that an earlier agent or its supervisor has paused, whatever that agent was doing to it.
    pub(super) fn adopt(&self, spec: &ContainerSpec, watchers: Watchers) -> Result<(), FreezeError> {
        if let Some(cgroup) = &self.cgroup {
            cgroup.memory.throttle_above(None).ok();
            if cgroup.may_swap {
                cgroup.memory.protect(false).ok();
                cgroup.memory.end_page_out(spec.memory_mb << 20).ok();
            }
            cgroup.cpu_weight(spec.memory_mb).set(1);
        }
        self.pause()?;
        if matches!(*self.state.lock(), State::Frozen { .. }) {
            // The resume will only thaw it.
            freeze::continue_stopped(&self.processes()?);
        }
        self.enforce_allowance(spec, watchers);
        self.allowance.end_start();
        Ok(())
    }

    pub(super) fn end_start(&self) {
        self.allowance.end_start();
        if self.may_swap() {
            start_pages::clear_marks(&self.processes().unwrap_or_default());
        }
    }

    pub(super) fn may_swap(&self) -> bool {
        self.cgroup.as_ref().is_some_and(|cgroup| cgroup.may_swap)
    }

    pub(super) fn page_out(&self, what: PageOut, list: &Path) -> Paged {
        let Some(cgroup) = &self.cgroup else { return Paged::Wholly };
        let paged = page_out(what, &cgroup.memory, || cgroup.processes().unwrap_or_default(), list);
        if paged == Paged::Wholly {
            self.measure();
        }
        paged
    }

    /// `None` for a function, and without a cgroup.
    pub(super) fn weight_of_service(&self) -> Option<CpuWeight> {
        let cgroup = self.cgroup.as_ref().filter(|_| self.is_service)?;
        Some(cgroup.cpu_weight(self.account.limit_mb))
    }

    /// Returns the charge in MB.
    pub(super) fn pause(&self) -> Result<u64, FreezeError> {
        let mut state = self.state.lock();
        if let State::Frozen { charge_mb } | State::Stopped { charge_mb, .. } = *state {
            return Ok(charge_mb);
        }
        self.allowance.pause();
        let (charge_mb, paused) = self.halt().inspect_err(|_| _ = self.allowance.resume(|| Ok(())))?;
        *state = paused;
        Ok(charge_mb)
    }

    /// Unlike a pause, this leaves the container's charge and limit alone.
    pub(super) fn while_frozen(&self, work: impl FnOnce()) -> Result<(), FreezeError> {
        let state = self.state.lock();
        if !matches!(*state, State::Running) {
            work();
            return Ok(());
        }
        self.allowance.pause();
        let stop = || match self.cgroup.as_ref().map_or(Ok(false), Cgroup::freeze)? {
            true => Ok(None),
            false => freeze::stop(|| self.processes()).map(Some),
        };
        let stopped = stop().inspect_err(|_| _ = self.allowance.resume(|| Ok(())))?;
        work();
        freeze::signal_all(stopped.as_deref().unwrap_or_default(), Signal::SIGCONT);
        Ok(self.allowance.resume(|| self.cgroup.iter().filter(|_| stopped.is_none()).try_for_each(Cgroup::thaw))?)
    }

    fn halt(&self) -> Result<(u64, State), FreezeError> {
        Ok(if self.cgroup.as_ref().map_or(Ok(false), Cgroup::pause)? {
            let charge_mb = self.charge(&[]);
            (charge_mb, State::Frozen { charge_mb })
        } else {
            let pids = freeze::stop(|| self.processes())?;
            let charge_mb = self.charge(&pids);
            (charge_mb, State::Stopped { charge_mb, pids })
        })
    }

    /// Charges the container with what it holds, and caps its cgroup there.
    fn charge(&self, pids: &[i32]) -> u64 {
        let account = &self.account;
        let Some(cgroup) = &self.cgroup else { return account.charge(self.held_in_proc(pids)).mb };
        let Some(held) = self.held_in(cgroup) else { return account.limit_mb };
        let charge = account.charge(held);
        // The kernel may read its pages ahead, and would kill it at a cap.
        if cgroup.may_swap {
            return charge.mb;
        }
        // The cap leaves room for cached files. Dropping them would slow down every container that maps them.
        if let Err(error) = cgroup.memory.set_limit((charge.inside_bytes + held.cache).min(account.limit_mb << 20)) {
            tracing::debug!(%error, "a paused container can't be capped, so it is charged its limit");
            account.release();
            return account.limit_mb;
        }
        charge.mb
    }

    /// The kernel pages a paused container out unasked.
    pub(super) fn measure(&self) {
        if let Some(held) = self.cgroup.as_ref().and_then(|cgroup| self.held_in(cgroup)) {
            self.account.note(held);
        }
    }

    pub(super) fn resume(&self) -> io::Result<()> {
        // The next call's timeout follows from what is in the swap, which may have grown since the last sample.
        if self.may_swap() {
            self.measure();
        }
        let mut state = self.state.lock();
        self.account.release();
        if let Some(cgroup) = &self.cgroup {
            cgroup.memory.set_limit(self.account.limit_mb << 20)?;
        }
        let pids = match &*state {
            State::Running => return Ok(()),
            State::Frozen { .. } => {
                self.allowance.resume(|| self.cgroup.iter().try_for_each(Cgroup::thaw))?;
                self.processes().unwrap_or_default()
            }
            State::Stopped { pids, .. } => {
                self.allowance.resume(|| Ok(()))?;
                freeze::signal_all(pids, Signal::SIGCONT);
                pids.clone()
            }
        };
        *state = State::Running;
        drop(state);
        let_catch_up(&pids);
        Ok(())
    }

    /// Lets the container run with its whole limit, whether it is paused or stalled.
    pub(super) fn release(&self) -> io::Result<()> {
        self.resume()?;
        self.allowance.lift()
    }

    /// `None` while the container is frozen, or changes its state.
    pub(super) fn activity(&self) -> Option<Activity> {
        match *self.state.try_lock()? {
            State::Running => Some(Activity::Running),
            State::Stopped { .. } => Some(Activity::Stopped),
            State::Frozen { .. } => None,
        }
    }

    pub(super) fn processes(&self) -> io::Result<Vec<i32>> {
        match &self.cgroup {
            Some(cgroup) => cgroup.processes(),
            None => members::walk(self.supervisor).map_or_else(|| members::members(&self.scope), Ok),
        }
    }

    pub(super) fn needs_check(&self, now: Instant) -> bool {
        self.sampled_tasks.is_some() || self.account.needs_sample(now)
    }

    /// Takes a sample. Fails with the reason to end the container if it exceeds a limit or its charge.
    pub(super) fn check(&self, pids: &[i32]) -> Result<(), String> {
        if let Some(most) = self.sampled_tasks {
            let tasks = resident::threads_of(pids);
            if tasks > most {
                return Err(format!("too many threads: {tasks} over the limit of {most} (engine.tasks)"));
            }
        }
        // Processes that end during a measurement leave their shares to the others, which then count twice.
        self.check_memory(pids).or_else(|_| self.check_memory(pids))
    }

    fn check_memory(&self, pids: &[i32]) -> Result<(), String> {
        if !self.is_service {
            self.check_oom_kills()?;
        }
        let account = &self.account;
        let held = account.sample(|| match &self.cgroup {
            Some(cgroup) => self.held_in(cgroup),
            None => Some(self.held_in_proc(pids)),
        })?;
        let Some(held) = held.filter(|held| held.used_mb() > account.limit_mb) else { return Ok(()) };
        match self.cgroup.as_ref().filter(|cgroup| cgroup.may_swap).map(|cgroup| cgroup.memory.version) {
            // The kernel bounds the sum, which pages on their way are in twice.
            Some(Version::V1) => {}
            Some(Version::V2) if self.is_service => {
                self.has_killed.fetch_or(account.kill_largest(pids), Ordering::Relaxed);
            }
            _ => return Err(account.out_of_memory(held.used_mb())),
        }
        Ok(())
    }

    /// Returns whether a process has been killed for memory since the last call.
    pub(super) fn note_kills(&self) -> bool {
        let count = self.cgroup.as_ref().map_or(0, |cgroup| cgroup.memory.kills());
        let mut known = self.kills.lock();
        let is_news = count > known.map_or(0, |(count, _)| count);
        if is_news {
            *known = Some((count, Instant::now()));
        }
        self.has_killed.swap(false, Ordering::Relaxed) || is_news
    }

    /// Fails with the reason to end the container if the kernel has killed one of its processes at the limit, unless the
    /// container has outlived that.
    pub(super) fn check_oom_kills(&self) -> Result<(), String> {
        let account = &self.account;
        let outlived = self.kills.lock().filter(|(_, at)| at.elapsed() > OOM_EXIT_WINDOW).map(|(count, _)| count);
        let ran_out = |it: &Cgroup| it.memory.ran_out(account.limit_mb << 20) && outlived != Some(it.memory.kills());
        match self.cgroup.as_ref().is_some_and(ran_out) {
            true => Err(account.out_of_memory(account.limit_mb)),
            false => Ok(()),
        }
    }

    fn held_in_proc(&self, pids: &[i32]) -> Held {
        let mut files = resident::folder_bytes(&self.folder, self.account.limit_mb << 20);
        if let Some(pid) = pids.first().filter(|_| self.confined) {
            let own = ["root", "root/dev/shm"].map(|path| PathBuf::from(format!("/proc/{pid}/{path}")));
            files += own.iter().map(|path| resident::file_system_bytes(path)).sum::<u64>();
        }
        // A mapped file in memory appears in both.
        let Resident { private, shared } = Resident::of(pids);
        Held { inside: private + shared.max(files), helper: self.helper_bytes(), ..Held::default() }
    }

    fn held_in(&self, cgroup: &Cgroup) -> Option<Held> {
        Some(Held::of(cgroup.memory.usage().ok()?, self.helper_bytes(), cgroup.may_swap))
    }

    fn helper_bytes(&self) -> u64 {
        Resident::of(&[self.supervisor]).private
    }
}
