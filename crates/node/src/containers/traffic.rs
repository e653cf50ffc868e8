//! Notes what a container's TCP connections carry, and tells the core. Bytes cost a few stores, and the core two steps a second.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use embermesh_core::{ContainerId, Input, input};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::context::Context;

const REPORT_EVERY: Duration = Duration::from_millis(500);
/// Further paused servers of one container are woken only by its bytes.
const MOST_PAUSED_SERVERS: usize = 64;
/// A server that has sent bytes so lately may be in the middle of an answer.
const ANSWERING_US: u64 = 500_000;
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// How long a removal waits for the connections to be closed.
const CLOSING: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Traffic {
    container: u64,
    began: Instant,
    /// From `began` to the last bytes, or 0 if the core knows of them.
    moved_us: AtomicU64,
    was_asked: AtomicBool,
    /// Rung for the first bytes after a report.
    news: Notify,
    /// From the beginning of a pause to the end of the resume.
    is_paused: watch::Sender<bool>,
    /// The servers to which it is connected that have been paused since its last request, and when it heard of that.
    paused_servers: Mutex<BTreeMap<ContainerId, Instant>>,
    is_watched: AtomicBool,
    /// The connections to its server, by their addresses in memory.
    links: Mutex<HashMap<usize, Arc<Link>>>,
    retires: CancellationToken,
    /// Its server is about to be stopped. The connections that it has made itself last until it `ends`.
    closes: CancellationToken,
    ends: CancellationToken,
}

#[derive(Debug)]
struct Link {
    client: Option<ContainerId>,
    /// The client has had the last word.
    is_unanswered: AtomicBool,
    /// From `began` to the server's last bytes.
    answered_us: AtomicU64,
}

/// A connection's place in its server's container. Dropping it frees the slot.
pub(crate) struct Attachment {
    pub(crate) traffic: Arc<Traffic>,
    link: Arc<Link>,
    context: Arc<Context>,
}

impl Traffic {
    pub(super) fn of(container: u64) -> Arc<Self> {
        let ends = CancellationToken::new();
        Arc::new(Self {
            container,
            began: Instant::now(),
            moved_us: AtomicU64::default(),
            was_asked: AtomicBool::default(),
            news: Notify::new(),
            is_paused: watch::Sender::default(),
            paused_servers: Mutex::default(),
            is_watched: AtomicBool::default(),
            links: Mutex::default(),
            retires: CancellationToken::new(),
            closes: ends.child_token(),
            ends,
        })
    }

    /// Comes before the bytes are passed on, since a paused reader may have no room for them.
    pub(crate) fn note_bytes(&self) {
        self.note_bytes_at(self.age_us());
    }

    /// Has to be called while a run holds a slot.
    pub(crate) fn attach(self: &Arc<Self>, client: Option<ContainerId>, context: &Arc<Context>) -> Attachment {
        let link = Arc::new(Link { client, is_unanswered: AtomicBool::default(), answered_us: AtomicU64::default() });
        self.links.lock().insert(Arc::as_ptr(&link).addr(), link.clone());
        context.step(Input::ConnectionOpened { container: self.container });
        Attachment { traffic: self.clone(), link, context: context.clone() }
    }

    /// Reports from the first call until the container ends.
    pub(crate) fn watch(self: &Arc<Self>, context: &Arc<Context>) {
        if !self.is_watched.swap(true, Relaxed) {
            let reports = self.clone().report(context.clone());
            let ends = self.ends.clone();
            context
                .lifecycle()
                .until_stopped(async move { ends.run_until_cancelled(reports).await.unwrap_or_default() });
        }
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.is_paused.send_replace(is_paused);
    }

    pub(super) async fn resumed(&self) {
        self.is_paused.subscribe().wait_for(|is_paused| !is_paused).await.ok();
    }

    /// The containers that are connected to its server.
    pub(super) fn clients(&self) -> BTreeSet<ContainerId> {
        self.links.lock().values().filter_map(|link| link.client.clone()).collect()
    }

    pub(crate) fn has_paused_servers(&self) -> bool {
        self.is_watched.load(Relaxed) && !self.paused_servers.lock().is_empty()
    }

    pub(super) fn paused_servers(&self) -> BTreeMap<ContainerId, Instant> {
        self.paused_servers.lock().clone()
    }

    pub(super) fn note_paused_server(&self, server: ContainerId) {
        let mut servers = self.paused_servers.lock();
        if servers.len() < MOST_PAUSED_SERVERS {
            servers.insert(server, Instant::now());
        }
    }

    /// Keeps the servers that have been paused again meanwhile.
    pub(super) fn note_woken(&self, woken: &BTreeMap<ContainerId, Instant>) {
        self.paused_servers.lock().retain(|server, heard_at| woken.get(server) != Some(heard_at));
    }

    /// Each connection is closed once its server owes it nothing.
    pub(super) fn retire(&self) {
        self.retires.cancel();
    }

    pub(super) fn end(&self) {
        self.ends.cancel();
    }

    /// Lets a server that is about to be stopped finish the exchanges that are under way.
    pub(super) async fn await_answers(&self, patience: Duration) {
        self.retire();
        let is_answering = || self.links.lock().values().any(|link| link.is_under_way(self.age_us()));
        let answered = async {
            while !*self.is_paused.borrow() && is_answering() {
                sleep(LOOK_EVERY).await;
            }
        };
        timeout(patience, answered).await.ok();
    }

    /// A server may wait for its clients to leave before it exits.
    pub(super) async fn close_all(&self) {
        self.closes.cancel();
        let closed = async {
            while !self.links.lock().is_empty() {
                sleep(LOOK_EVERY).await;
            }
        };
        timeout(CLOSING, closed).await.ok();
    }

    pub(crate) async fn ended(&self) {
        self.ends.cancelled().await;
    }

    async fn report(self: Arc<Self>, context: Arc<Context>) {
        let mut is_paused = self.is_paused.subscribe();
        loop {
            self.news.notified().await;
            if let Some(traffic) = self.take() {
                context.step(Input::TrafficSeen { container: self.container, traffic });
            }
            // No bytes for a paused container may wait.
            timeout(REPORT_EVERY, is_paused.wait_for(|is_paused| *is_paused)).await.ok();
        }
    }

    fn note_bytes_at(&self, age_us: u64) {
        if self.moved_us.swap(age_us.max(1), AcqRel) == 0 {
            self.news.notify_one();
        }
    }

    /// Bytes that come meanwhile are in this report or in the next.
    fn take(&self) -> Option<input::Traffic> {
        let moved_us = Some(self.moved_us.swap(0, AcqRel)).filter(|us| *us > 0)?;
        Some(input::Traffic {
            moved_ago_us: self.age_us().saturating_sub(moved_us),
            was_asked: self.was_asked.swap(false, Relaxed),
            is_unanswered: self.links.lock().values().any(|link| link.is_unanswered.load(Relaxed)),
        })
    }

    fn age_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }
}

impl Link {
    fn is_under_way(&self, age_us: u64) -> bool {
        self.is_unanswered.load(Relaxed) || age_us < self.answered_us.load(Relaxed) + ANSWERING_US
    }
}

impl Attachment {
    pub(crate) fn note_question(&self) {
        self.link.is_unanswered.store(true, Relaxed);
        self.traffic.was_asked.store(true, Relaxed);
        self.traffic.note_bytes();
    }

    pub(crate) fn note_answer(&self) {
        let age_us = self.traffic.age_us();
        self.link.is_unanswered.store(false, Relaxed);
        self.link.answered_us.store(age_us, Relaxed);
        self.traffic.note_bytes_at(age_us);
    }

    /// Returns when the server is about to be stopped, with whether that breaks an exchange off.
    pub(crate) async fn closed(&self) -> bool {
        self.traffic.closes.cancelled().await;
        self.link.is_under_way(self.traffic.age_us())
    }

    /// Returns when the server should get no more of the client's bytes.
    pub(crate) async fn closing(&self) {
        let answered = async {
            self.traffic.retires.cancelled().await;
            while self.link.is_unanswered.load(Relaxed) {
                sleep(LOOK_EVERY).await;
            }
        };
        self.traffic.closes.run_until_cancelled(answered).await;
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.traffic.links.lock().remove(&Arc::as_ptr(&self.link).addr());
        self.context.step(Input::ConnectionClosed { container: self.traffic.container });
    }
}
