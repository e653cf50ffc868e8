//! Keeps the cursors of schedules on the disks of two nodes. The rules are the core's ([`Custody`]).
//!
//! One task writes and copies the own cursors, pair after pair. Each pair with held cursors has a task that bids for them.
//! Unlike an activation, a cursor is never abandoned: without a verdict its schedule stays stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::replication::{PairId, Role};
use embermesh_core::schedule::{ALONE, Batch, Birth, Changes, Cursor, CursorId, Custody};
use embermesh_host::detached::Detached;
use embermesh_host::inbox::Inbox;
use embermesh_proto::v1;
use embermesh_store::journal::{JournalError, PATIENCE};
use embermesh_store::replica_rows::Writes;
use prost::Message as _;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::rows::{StoredCursor, cursor_row};
use super::{LOOK_EVERY, Pair, Replication, wire};
use crate::activations::check_takes_copies;
use crate::config::JournalSection;
use crate::driver::CoreMutex;
use crate::peers::convert::bad;

/// A pair is replaced at this age, so that it stays ahead of forgotten votes.
const PAIR_AGE: Duration = Duration::from_hours(24);

pub(crate) struct Cursors {
    /// Its rows enter the journal's queue under this lock, which comes before that of the votes.
    state: CoreMutex<State>,
    has_changed: Notify,
    needs_backup: Notify,
    /// Own cursors that are new here, or whose tick has ended.
    pub(crate) to_advance: Inbox<CursorId>,
    /// The ticks that may run, each with its time.
    pub(crate) to_run: Inbox<(u64, CursorId, Birth)>,
    replication: Arc<Replication>,
}

#[derive(Default)]
struct State {
    custody: Custody,
    /// The own pair and the held ones, each with the time of its last batch.
    pairs: BTreeMap<PairId, (Pair, Instant)>,
    /// The last search found no backup.
    is_alone: bool,
    /// Who waits until a new cursor is durable.
    awaited: BTreeMap<CursorId, oneshot::Sender<()>>,
}

impl Cursors {
    pub(crate) fn new(replication: Arc<Replication>) -> Self {
        let state = replication.context.driver().mutex(State::default());
        let (has_changed, needs_backup, to_advance, to_run) = Default::default();
        Self { state, has_changed, needs_backup, to_advance, to_run, replication }
    }

    /// Call this before peers can reach the node.
    pub(crate) fn resume(self: &Arc<Self>, stored: Vec<StoredCursor>) {
        let (mut state, context) = (self.state.lock(), &self.replication.context);
        for StoredCursor { pair, id, cursor } in stored {
            let is_backup = pair.as_ref().is_some_and(|pair| pair.primary.folder != context.identity().folder());
            let side = if is_backup { Role::Backup } else { Role::Primary };
            state.custody.restore(pair.as_ref().map_or(ALONE, |pair| pair.id), side, id, cursor);
            pair.into_iter().for_each(|pair| self.hear(&mut state, pair));
        }
        self.to_advance.add(state.custody.own().keys().copied());
        context.lifecycle().until_stopped(self.clone().run());
    }

    pub(crate) fn look<T>(&self, with: impl FnOnce(&Custody) -> T) -> T {
        with(&self.state.lock().custody)
    }

    pub(crate) fn change<T>(&self, with: impl FnOnce(&mut Custody) -> T) -> T {
        let result = with(&mut self.state.lock().custody);
        self.has_changed.notify_one();
        result
    }

    /// Adds the cursor of a new schedule. Returns whether it reached its disks in time.
    pub(crate) async fn insert(&self, id: CursorId, cursor: Cursor) -> bool {
        let (tell, durable) = oneshot::channel();
        {
            let mut state = self.state.lock();
            state.awaited.insert(id, tell);
            state.custody.insert(id, cursor);
        }
        self.has_changed.notify_one();
        self.to_advance.add([id]);
        self.needs_backup.notify_one();
        let is_durable = matches!(timeout(2 * PATIENCE, durable).await, Ok(Ok(())));
        self.state.lock().awaited.remove(&id);
        is_durable
    }

    pub(crate) fn backup(&self) -> Option<NodeId> {
        let state = self.state.lock();
        state.pairs.get(&state.custody.pair()).map(|(pair, _)| pair.backup.node.clone())
    }

    /// Why this node fires nothing for now.
    pub(crate) fn obstacle(&self) -> Option<Status> {
        check_takes_copies(&self.replication.journal, &self.replication.context).err()
    }

    /// Before a stop or a leave: waits until peers have the own cursors, and primaries have replaced this node.
    pub(crate) async fn hand_over(&self) -> Result<(), String> {
        self.has_changed.notify_one();
        let is_done = |state: &State| {
            state.custody.held_pairs().count() == 0 && (state.is_alone || state.custody.own().is_empty())
        };
        let done = async {
            while !is_done(&self.state.lock()) {
                sleep(LOOK_EVERY).await;
            }
        };
        timeout(self.settings().takeover_after, done)
            .await
            .map_err(|_| "some wait for a vote, see `embermesh schedule list`")?;
        // Peers that drain may all be leaving too.
        let may_come = self.replication.membership.peers().addresses(|peer| !(peer.left || peer.live && peer.draining));
        match self.look(|custody| custody.own().is_empty()) || may_come.is_empty() {
            true => Ok(()),
            false => Err("the others are down, or refuse them".to_owned()),
        }
    }

    /// Answers once the batch is on disk.
    pub(crate) async fn on_copy(self: &Arc<Self>, request: v1::CopyCursorsRequest) -> Result<(), Status> {
        let pair = wire::pair(request.pair)?;
        if pair.id == ALONE || pair.role_of(self.replication.context.identity().folder())? != Role::Backup {
            return Err(bad("pair.backup", "the node that is called"));
        }
        let batch =
            Batch { pair: pair.id, changes: request.cursors.iter().map(wire::cursor).collect::<Result<_, _>>()? };
        self.obstacle().map_or(Ok(()), Err)?;
        let durable = {
            let mut state = self.state.lock();
            if !state.custody.on_batch(batch, &self.replication.state.lock().votes) {
                return Err(Status::aborted("the pair has ended, or the backup is full"));
            }
            self.hear(&mut state, pair.clone());
            (!request.cursors.is_empty()).then(|| self.write(&mut state))
        };
        if let Some(durable) = durable {
            durable.await.map_err(unwritten)?;
        }
        if request.hands_over {
            self.bid(&pair).await;
        }
        Ok(())
    }

    async fn run(self: Arc<Self>) {
        loop {
            let pair = tokio::select! {
                pair = self.find_pair() => pair,
                // Without a backup, only a closed journal fails.
                _ = self.send_batches(None) => return,
            };
            {
                let mut state = self.state.lock();
                state.pairs.insert(pair.id, (pair.clone(), Instant::now()));
                state.custody.begin_pair(pair.id);
                state.is_alone = false;
            }
            let ended = tokio::select! {
                ended = self.send_batches(Some(&pair)) => {
                    // This also paces hand-overs that do not succeed.
                    if !self.look(|custody| custody.own().is_empty()) {
                        self.replication.state.lock().failed_backups.insert(pair.backup.node.clone(), Instant::now());
                    }
                    ended
                }
                failure = self.replication.send_heartbeats(&pair) => Err(failure),
                () = self.replication.witness_appears(|| self.peers()), if pair.witness.is_none() => Ok(()),
                () = sleep(PAIR_AGE) => Ok(()),
            };
            if let Err(failure) = ended {
                tracing::info!(backup = %pair.backup.node, reason = failure.message(), "the schedules move to a new pair");
            }
            self.state.lock().custody.end_pair();
            self.replication.context.lifecycle().until_stopped(self.clone().watch(pair));
        }
    }

    async fn find_pair(&self) -> Pair {
        loop {
            if self.look(|custody| custody.own().is_empty()) {
                self.state.lock().is_alone = false;
                self.needs_backup.notified().await;
                continue;
            }
            self.replication.membership.wait_for_mesh().await;
            if self.replication.journal.trouble().is_none()
                && let Some(pair) = self.replication.form_pair(self.peers()).await
            {
                return pair;
            }
            let written = {
                let mut state = self.state.lock();
                (!std::mem::replace(&mut state.is_alone, true))
                    .then(|| (std::mem::take(&mut state.awaited), self.write(&mut state)))
            };
            if let Some((awaited, durable)) = written
                && durable.await.is_ok()
            {
                awaited.into_values().for_each(|tell| _ = tell.send(()));
            }
            sleep(self.settings().heartbeat()).await;
        }
    }

    /// Ends when the pair fails, has no cursor left, or has been handed over.
    async fn send_batches(&self, pair: Option<&Pair>) -> Result<(), Status> {
        let (heartbeat, mut sent_at, mut served_at) = (self.settings().heartbeat(), Instant::now(), Instant::now());
        loop {
            let (batch, durable) = {
                let mut state = self.state.lock();
                let batch = state.custody.take_batch();
                let durable = (!batch.changes.is_empty()).then(|| self.write(&mut state));
                (batch, durable)
            };
            match (durable, pair) {
                (Some(durable), _) => {
                    durable.await.map_err(unwritten)?;
                    self.stored(&batch, Role::Primary);
                }
                (None, None) => self.has_changed.notified().await,
                (None, Some(_)) if self.look(|custody| custody.own().is_empty()) => return Ok(()),
                (None, Some(pair)) => {
                    // Short runs end first, since a successor could not learn their outcomes from a node that has stopped.
                    let is_quiet =
                        |custody: &Custody| custody.own().values().all(|cursor| cursor.open().next().is_none());
                    if self.obstacle().is_none() {
                        served_at = Instant::now();
                    } else if served_at.elapsed() >= 2 * heartbeat || self.look(is_quiet) {
                        return self.copy(pair, &batch.changes, true).await;
                    }
                    timeout(heartbeat.saturating_sub(sent_at.elapsed()), self.has_changed.notified()).await.ok();
                }
            }
            if let Some(pair) = pair.filter(|_| !batch.changes.is_empty() || sent_at.elapsed() >= heartbeat) {
                sent_at = Instant::now();
                self.copy(pair, &batch.changes, false).await?;
                self.stored(&batch, Role::Backup);
            }
        }
    }

    async fn copy(&self, pair: &Pair, changes: &Changes, hands_over: bool) -> Result<(), Status> {
        let cursors = changes.iter().map(|(id, cursor)| wire::cursor_message(*id, cursor.as_ref())).collect();
        let request = v1::CopyCursorsRequest { pair: Some(wire::pair_message(pair)), cursors, hands_over };
        self.replication
            .call_member(&pair.backup.node, request.encoded_len(), |mut client| async move {
                client.copy_cursors(request).await
            })
            .await
            .map(drop)
    }

    fn stored(&self, batch: &Batch, side: Role) {
        let State { custody, is_alone, awaited, .. } = &mut *self.state.lock();
        let ticks = custody.on_stored(batch, side);
        self.to_run.add(ticks.into_iter().map(|(id, at_ms)| (at_ms, id, custody.own()[&id].birth.clone())));
        if side == Role::Backup || *is_alone {
            batch.changes.iter().filter_map(|(id, _)| awaited.remove(id)).for_each(|tell| _ = tell.send(()));
        }
    }

    fn hear(self: &Arc<Self>, state: &mut State, pair: Pair) {
        if state.pairs.insert(pair.id, (pair.clone(), Instant::now())).is_none() {
            self.replication.context.lifecycle().until_stopped(self.clone().watch(pair));
        }
    }

    /// Runs as long as this node holds cursors of the pair, and bids for them once it has ended.
    async fn watch(self: Arc<Self>, pair: Pair) {
        let mut pause = self.settings().heartbeat() / 16;
        loop {
            let has_ended = {
                let mut state = self.state.lock();
                if state.custody.held_pairs().all(|(held, _)| held != pair.id) {
                    state.pairs.remove(&pair.id);
                    return drop(self.write(&mut state));
                }
                let is_silent = state
                    .pairs
                    .get(&pair.id)
                    .is_some_and(|(_, heard)| heard.elapsed() >= self.settings().takeover_after);
                is_silent && !self.replication.context.lifecycle().is_stopping()
                    || state.custody.is_bid_for(pair.id)
                    || self.replication.state.lock().votes.get(pair.id).is_some()
            };
            if has_ended {
                self.bid(&pair).await;
            }
            sleep(pause).await;
            pause = (pause * 2).min(self.settings().heartbeat() / 2);
        }
    }

    async fn bid(&self, pair: &Pair) {
        let Some((side, held)) = self.state.lock().custody.bid(pair.id) else { return };
        let Some(vote) = self.replication.bid_once(pair, side, &held).await else { return };
        let won = self.change(|custody| custody.on_verdict(pair.id, &vote));
        if side == Role::Backup && !won.is_empty() {
            tracing::info!(primary = %pair.primary.node, schedules = won.len(), "this node takes over the schedules of a peer");
        }
        self.to_advance.add(won);
        self.needs_backup.notify_one();
    }

    fn write(&self, State { custody, pairs, .. }: &mut State) -> Detached<Result<(), JournalError>> {
        let rows = custody.take_rows().into_iter();
        let rows =
            rows.map(|(pair, id, cursor)| cursor_row(pair, pairs.get(&pair).map(|(members, _)| members), id, cursor));
        self.replication.journal.write(Writes { rows: rows.collect(), ..Writes::default() })
    }

    fn peers(&self) -> Vec<NodeId> {
        self.replication.membership.peers().folders(|peer| peer.stays()).into_keys().collect()
    }

    fn settings(&self) -> &JournalSection {
        &self.replication.context.config().journal
    }
}

fn unwritten(error: JournalError) -> Status {
    Status::unavailable(error.to_string())
}
