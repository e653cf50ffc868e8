//! Measures the files of containers, and ends those that the core finds to have too many. Each measurement is also a
//! search for databases.
//!
//! A disk's free space is cheap to read, and a container's files are not. So they are measured when the former has fallen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use embermesh_core::files::{Disk, DiskHistory, Excess, Written};
use embermesh_engine::files::{Disks, Footprint};
use embermesh_engine::{Engine, Files};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::LocalContainer;
use super::local_data::DatabaseSearch;
use super::table::ContainerTable;
use crate::context::Context;

const DISK_PERIOD: Duration = Duration::from_millis(200);
/// While no disk fills, the pause between a container's measurements is this long, or so many times as long as the last one took.
const LEAST_PAUSE: Duration = Duration::from_secs(3);
const PAUSE_FACTOR: u32 = 200;
const MOST_PAUSE: Duration = Duration::from_secs(300);
/// For a service that may write its first database without any request.
const MOST_PAUSE_WITHOUT_REQUESTS: Duration = Duration::from_secs(15);
/// While no disk fills, each container lengthens the time between two looks for those that are due by this.
const SCAN_PAUSE_PER_CONTAINER: Duration = Duration::from_millis(5);
/// So that a container with very many files does not hide what the others write.
const MEASURED_AT_ONCE: usize = 3;
/// A measurement that takes longer, as on a hung disk, goes on without its turn.
const LONGEST_TURN: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub(super) struct Measured {
    footprint: Footprint,
    began: Instant,
    took: Duration,
    was_paused: bool,
    /// How many the container had been sent before.
    requests: u64,
    /// The first of the latest measurements between which it has had no request, and its memory and its files have not changed.
    quiet_since: Instant,
}

impl Measured {
    /// A container that has been quiet for some time is left alone for as long again.
    fn pause(&self, is_quiet: bool) -> Duration {
        let usual = (PAUSE_FACTOR * self.took).max(LEAST_PAUSE);
        if is_quiet { usual.max(self.began - self.quiet_since) } else { usual }
    }
}

/// Reads the disks' free space. While a reading hangs, the last one stands for it, and no other begins.
struct Gauge<'a> {
    meter: &'a FileMeter,
    reading: Option<BoxFuture<'a, Disks>>,
    last: Disks,
}

impl Gauge<'_> {
    async fn read(&mut self) -> Disks {
        let reading = self.reading.get_or_insert_with(|| Box::pin(self.meter.disks()));
        if let Ok(disks) = timeout(DISK_PERIOD, reading).await {
            self.reading = None;
            self.last = disks;
        }
        self.last.clone()
    }
}

impl LocalContainer {
    pub(crate) fn files_mb(&self) -> Option<u64> {
        self.files.lock().as_ref().map(|measured| measured.footprint.bytes >> 20)
    }

    pub(super) fn may_have_written(&self) -> bool {
        self.files.lock().as_ref().is_none_or(|last| !last.was_paused || self.up_since().resume >= Some(last.began))
    }

    /// What a program writes passes through its cached files, so steady memory means that it has written little.
    fn is_quiet_since(&self, last: &Measured) -> bool {
        self.requests.load(Ordering::Relaxed) == last.requests && self.memory_use.is_steady_since(last.began)
    }

    /// A command may write a database, and be over too soon to show in the memory.
    pub(super) fn end_quiet(&self) {
        if let Some(last) = self.files.lock().as_mut() {
            last.quiet_since = last.began;
        }
    }

    /// Whether it does work that no request announces, and has no volume for its data.
    fn may_write_unasked(&self) -> bool {
        let is_unasked = self.entry.service().is_some_and(|it| (it.tcp || it.stays_on()) && it.volume.is_none());
        is_unasked && self.entry.protects_local_data()
    }

    fn is_due(&self, now: Instant, disk_filled: Instant, most_pause: Duration) -> bool {
        self.files.lock().as_ref().is_none_or(|last| {
            let pause = if last.began < disk_filled {
                2 * last.took
            } else {
                let is_overdue = now - last.began >= MOST_PAUSE_WITHOUT_REQUESTS && self.may_write_unasked();
                last.pause(!is_overdue && self.is_quiet_since(last)).min(most_pause)
            };
            now - last.began >= pause
        })
    }
}

/// Keeps the containers' files within `engine.files`, and within their disk.
pub(crate) struct FileMeter {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) table: Arc<ContainerTable>,
    pub(super) search: Arc<DatabaseSearch>,
    pub(super) context: Arc<Context>,
}

impl FileMeter {
    pub(crate) async fn keep_files_bounded(&self) {
        let Some(files) = self.engine.files() else { return };
        let turns = Semaphore::new(MEASURED_AT_ONCE);
        // When a disk fills, its writer does not wait behind all the idle containers.
        let turns_of_quiet = Semaphore::new(1);
        let mut histories = BTreeMap::<u64, DiskHistory>::new();
        let mut gauge = Gauge { meter: self, reading: None, last: Disks::new() };
        let mut disk_filled = Instant::now();
        // A database has to be found before idleness could remove its container.
        let most_pause = self.context.config().protocol.idle_timeout.map_or(MOST_PAUSE, |it| MOST_PAUSE.min(it / 2));
        let mut measurements = FuturesUnordered::new();
        let mut under_way = BTreeSet::new();
        let mut next_scan = Instant::now();
        loop {
            let next = Instant::now() + DISK_PERIOD;
            let has_writers = self.table.read().values().any(|local| local.may_have_written());
            for (device, disk) in if has_writers { gauge.read().await } else { Disks::new() } {
                if histories.entry(device).or_default().has_filled(disk, self.files_bound(disk)) {
                    disk_filled = Instant::now();
                }
            }
            let now = Instant::now();
            if now >= next_scan || now - disk_filled < LEAST_PAUSE {
                let all = self.table.read();
                next_scan = now + SCAN_PAUSE_PER_CONTAINER * all.len() as u32;
                for (number, local) in all.iter() {
                    if local.is_due(now, disk_filled, most_pause)
                        && local.may_have_written()
                        && under_way.insert(*number)
                    {
                        let is_quiet = local.files.lock().as_ref().is_some_and(|last| local.is_quiet_since(last));
                        let turns = if is_quiet { &turns_of_quiet } else { &turns };
                        measurements.push(self.measure_files(files, *number, local.clone(), turns));
                    }
                }
            }
            let mut has_news = false;
            while let Ok(Some(number)) = timeout_at(next, measurements.next()).await {
                has_news |= under_way.remove(&number);
            }
            if has_news {
                for (device, disk) in gauge.read().await {
                    self.judge_files(
                        files,
                        device,
                        disk,
                        gauge.reading.is_some(),
                        histories.entry(device).or_default(),
                    );
                }
            }
            sleep_until(next).await;
        }
    }

    async fn disks(&self) -> Disks {
        let engine = self.engine.clone();
        self.context
            .lifecycle()
            .blocking()
            .run(move || engine.files().map(Files::disks))
            .await
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    fn files_bound(&self, disk: Disk) -> u64 {
        self.context.config().engine.files.map_or(disk.usual_bound_bytes(), |size| size.bytes())
    }

    /// Returns the container's number.
    async fn measure_files(
        &self,
        files: &dyn Files,
        number: u64,
        local: Arc<LocalContainer>,
        turns: &Semaphore,
    ) -> u64 {
        let turn = turns.acquire().await;
        let began = Instant::now();
        let requests = local.requests.load(Ordering::Relaxed);
        let was_paused = self.context.driver().look(|core| core.inventory().is_paused(number));
        let mut measurement = Box::pin(async {
            let footprint = files.footprint(&local.id).await?;
            self.search.search(number, &local).await;
            Some(footprint)
        });
        let in_turn = timeout(LONGEST_TURN, &mut measurement).await;
        drop(turn);
        let footprint = match in_turn {
            Ok(footprint) => footprint,
            Err(_) => measurement.await,
        };
        if let Some(footprint) = footprint {
            let mut measured = local.files.lock();
            let alike =
                measured.as_ref().filter(|last| last.footprint.bytes == footprint.bytes && local.is_quiet_since(last));
            let quiet_since = alike.map_or(began, |last| last.quiet_since);
            *measured = Some(Measured { footprint, began, took: began.elapsed(), was_paused, requests, quiet_since });
        }
        number
    }

    fn judge_files(&self, files: &dyn Files, device: u64, disk: Disk, is_stale: bool, history: &mut DiskHistory) {
        let all = self.table.read().clone();
        let mut written = Vec::new();
        for (container, local) in &all {
            if let Some(measured) = local.files.lock().as_ref().filter(|measured| measured.footprint.device == device) {
                written.push(Written {
                    container: *container,
                    namespace: &local.entry.namespace,
                    bytes: measured.footprint.bytes,
                });
            }
        }
        let bound = self.files_bound(disk);
        for (Written { container, bytes, .. }, excess) in history.excesses(disk, bound, written) {
            let mb = bytes.div_ceil(1 << 20);
            let reason = match excess {
                Excess::OverBound => {
                    format!("its files take {mb} MiB, over the limit of {} MiB (engine.files)", bound >> 20)
                }
                // The disk may have room again.
                Excess::FillsDisk if is_stale => continue,
                Excess::FillsDisk => {
                    format!(
                        "its files take {mb} MiB of a disk that is nearly full, and its namespace's containers use the most space there"
                    )
                }
            };
            files.end(&all[&container].id, reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quiet_container_is_measured_ever_less_often_until_it_stirs() {
        let quiet_since = Instant::now();
        let after = |seconds| Measured {
            footprint: Footprint { device: 1, bytes: 0 },
            began: quiet_since + Duration::from_secs(seconds),
            took: Duration::from_millis(1),
            was_paused: false,
            requests: 0,
            quiet_since,
        };
        assert_eq!([0, 6, 96].map(|seconds| after(seconds).pause(true).as_secs()), [3, 6, 96]);
        assert_eq!(after(96).pause(false), LEAST_PAUSE);
    }
}
