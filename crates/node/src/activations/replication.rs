//! Journal entries at two nodes. The rules are the core's ([`embermesh_core::replication`]).
//!
//! With `journal.copies = 2`, no 202 is given without its second copy. Without that setting the copy is *optional*: a
//! pair needs a witness, and where none forms or confirms in time, this node's disk is enough.
//!
//! | file | job |
//! | --- | --- |
//! | `primary` | one task for each pending activation of this node: stores, copies and confirms its changes |
//! | `pair` | forms pairs, sends their batches and heartbeats |
//! | `backup` | holds other nodes' entries, and takes them over |
//! | `cursors` | both sides of the pairs that hold the cursors of schedules |
//! | `votes` | bids for the entries of a pair that has ended, and answers bids |
//! | `wire`, `rows` | the encoding for peers, and for the disk |
//! | `senders` | who may send a pair's messages |

mod backup;
pub(crate) mod cursors;
mod pair;
mod primary;
mod rows;
mod senders;
mod votes;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::copies::FolderId;
use embermesh_core::replication::{PairId, PairState, Role, Votes};
use embermesh_core::{ActionId, ActivationId, Input, NodeId};
use embermesh_store::journal::{AcceptedCall, Entry, PATIENCE, Started};
use embermesh_store::{ActivationRecord, Journal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::records::Records;
use crate::config::JournalSection;
use crate::context::Context;
use crate::driver::CoreMutex;
use crate::peers::membership::Membership;
use crate::security::trust::Keyring;
use backup::Copies;
use pair::{Link, Pairing};
pub(crate) use primary::ReplicatedEntry;
pub(crate) use rows::{Stored, load};

const LOOK_EVERY: Duration = Duration::from_millis(20);

pub(crate) struct Replication {
    /// Changes under this lock enter the journal's queue under it, too: the disk sees them in the same order.
    state: CoreMutex<State>,
    pairing: tokio::sync::Mutex<Pairing>,
    /// Receives the entries that this node has taken over, to run them.
    taken_over: mpsc::Sender<Vec<Entry>>,
    journal: Arc<Journal>,
    records: Arc<Records>,
    membership: Arc<Membership>,
    keyring: Option<Arc<Keyring>>,
    context: Arc<Context>,
}

#[derive(Debug, Default)]
struct State {
    pending: BTreeMap<ActivationId, Arc<ReplicatedEntry>>,
    copies: BTreeMap<PairId, Copies>,
    votes: Votes,
    /// Backups that failed a batch, and when.
    failed_backups: BTreeMap<NodeId, Instant>,
    /// When this node last agreed to be a backup or a witness.
    stood_by: Option<Instant>,
    /// Activations taken over since the start.
    taken_over: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Member {
    node: NodeId,
    folder: FolderId,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Pair {
    id: PairId,
    primary: Member,
    backup: Member,
    witness: Option<Member>,
}

/// How far an accepted activation has got.
#[derive(Debug, Clone)]
pub(crate) enum Progress {
    Pending(Option<Started>),
    Ended(Arc<ActivationRecord>),
    /// The caller got no 202, or another node has taken the activation over.
    Withdrawn,
}

/// The figures of `/metrics`.
pub(crate) struct Figures {
    pub(crate) copies: usize,
    pub(crate) disputed: usize,
    pub(crate) taken_over: u64,
}

impl Pair {
    fn members(&self) -> impl Iterator<Item = (Role, &Member)> {
        let witness = self.witness.iter().map(|witness| (Role::Witness, witness));
        [(Role::Primary, &self.primary), (Role::Backup, &self.backup)].into_iter().chain(witness)
    }

    fn role_of(&self, folder: FolderId) -> Result<Role, Status> {
        let member = self.members().find(|(_, member)| member.folder == folder);
        member.map(|(role, _)| role).ok_or_else(|| Status::not_found("the data folder is no member of the pair"))
    }
}

impl Progress {
    /// The entry to recover, if the activation is still pending.
    fn entry(&self, accepted: &Arc<AcceptedCall>) -> Option<Entry> {
        let Self::Pending(started) = self else { return None };
        Some(Entry { accepted: accepted.clone(), started: started.clone() })
    }

    fn is_final(&self) -> bool {
        !matches!(self, Self::Pending(_))
    }
}

impl Replication {
    pub(crate) fn new(
        votes: Votes,
        taken_over: mpsc::Sender<Vec<Entry>>,
        journal: Arc<Journal>,
        records: Arc<Records>,
        membership: Arc<Membership>,
        keyring: Option<Arc<Keyring>>,
        context: Arc<Context>,
    ) -> Self {
        Self {
            state: context.driver().mutex(State { votes, ..State::default() }),
            pairing: tokio::sync::Mutex::default(),
            taken_over,
            journal,
            records,
            membership,
            keyring,
            context,
        }
    }

    /// Resumes replication of the entries in the data folder. A restart of the primary ends a pair. Returns the entries
    /// to recover.
    pub(crate) fn resume(self: &Arc<Self>, stored: Vec<Stored>) -> Vec<Entry> {
        let mut pending = Vec::new();
        for Stored { pair, entries } in stored {
            if pair.primary.folder == self.context.identity().folder() {
                let link = Link::new(pair, PairState::Disputed);
                for (accepted, progress) in entries {
                    pending.extend(progress.entry(&accepted));
                    self.resume_entry(accepted, progress, link.clone(), Role::Primary);
                }
                self.context.lifecycle().until_stopped(self.clone().dispute(link));
            } else {
                self.resume_copies(pair, entries);
            }
        }
        pending
    }

    /// Counts pending activations against the queue limits.
    pub(crate) fn count_bodies(&self, pending: &[Entry]) {
        for entry in pending {
            let accepted = &entry.accepted;
            let (action, bytes) = (ActionId::new(&accepted.namespace, &accepted.name), accepted.params.len() as u64);
            self.context.step(Input::BodyKept { activation: accepted.id, action, bytes });
        }
    }

    /// The activation's entry, unless it was accepted with one copy.
    pub(crate) fn entry(&self, id: ActivationId) -> Option<Arc<ReplicatedEntry>> {
        self.state.lock().pending.get(&id).cloned()
    }

    pub(crate) fn figures(&self) -> Figures {
        let state = self.state.lock();
        Figures {
            copies: state.copies.values().map(Copies::len).sum(),
            disputed: state.pending.values().filter(|entry| entry.is_disputed()).count(),
            taken_over: state.taken_over,
        }
    }

    /// Before a stop: gives the last changes a moment to reach their backups.
    pub(crate) async fn flush(&self, settings: &JournalSection) {
        let flushed = self.until(|state| state.pending.values().all(|entry| entry.is_at_rest()));
        timeout(settings.peer_timeout(), flushed).await.ok();
    }

    /// Before a stop: stays until the primaries whose backup this node is have its vote. They ask when it refuses their next
    /// batch or heartbeat. Without this, one whose witness stops too could not go on with its activations.
    pub(crate) async fn release_primaries(&self, settings: &JournalSection) {
        let released = self.until(|state| !state.copies.values().any(|copies| copies.is_in_use(settings)));
        timeout(settings.peer_timeout().min(PATIENCE), released).await.ok();
    }

    /// Before a leave: waits until the primaries have replaced this node, which they do when it refuses their next
    /// heartbeat. Meanwhile this node can still vote for the backup of a primary that has just died.
    pub(crate) async fn leave_pairs(&self, settings: &JournalSection) {
        let linger = settings.takeover_after + 2 * settings.heartbeat();
        self.until(|state| state.copies.is_empty() && state.stood_by.is_none_or(|at| at.elapsed() >= linger)).await;
    }

    fn is_copy_optional(&self) -> bool {
        self.context.config().journal.copies.is_none()
    }

    async fn until(&self, holds: impl Fn(&State) -> bool) {
        while !holds(&self.state.lock()) {
            sleep(LOOK_EVERY).await;
        }
    }
}

impl Stored {
    /// The pending activations for which `folder` is the pair's primary.
    pub(crate) fn pending_at(&self, folder: FolderId) -> impl Iterator<Item = ActivationId> {
        let own = self.entries.iter().filter(move |_| self.pair.primary.folder == folder);
        own.filter(|(_, progress)| !matches!(progress, Progress::Withdrawn)).map(|(accepted, _)| accepted.id)
    }
}
