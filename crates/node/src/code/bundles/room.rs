//! Decides which bundles leave the disk, for a new one's sake or because nothing needs them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use embermesh_store::CodeError;
use embermesh_store::bundles::{BundleId, CheckedManifest, Expendable, MOST_PIECES, Room, StoredBundle};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Bundles;
use crate::code::Unavailable;
use crate::code::unused::UNUSED_CODE;

/// An upload that has been silent for this long gives way to other namespaces.
const ABANDONED: Duration = Duration::from_secs(600);
/// The most bundles of one namespace that no action has.
const MOST_UPLOADS: usize = 32;
/// The most copies about which one search for room asks their depots.
const MOST_SPARES: usize = 64;

/// The order in which bundles give way. One that fits no rank stays.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Abandoned,
    /// Its depots have it, and this node is none of them.
    Spare,
    /// It gives way only within its namespace.
    Upload,
    /// So does the revision before the current one.
    History {
        age: Reverse<usize>,
    },
}

/// What this node has seen of each stored bundle since it started.
#[derive(Default)]
pub(super) struct Notes(Mutex<BTreeMap<BundleId, Note>>);

#[derive(Clone, Copy)]
struct Note {
    /// When a client, a peer or a start last asked for it.
    wanted: Instant,
    /// When it was last wanted, sent a piece, or seen in an action.
    needed: Instant,
    /// An action has had it since its upload. Otherwise its client may come back, as after a failed trial.
    was_published: bool,
}

impl Bundles {
    pub(crate) fn on_published(&self, namespace: &str, hash: &str) {
        if let Some(note) = self.notes.0.lock().get_mut(&BundleId::new(namespace, hash)) {
            note.was_published = true;
        }
    }

    /// Sweeps by the rules for other code, except that an upload waits a day for its action.
    pub(crate) async fn remove_unused(self: &Arc<Self>) {
        let (pause, mut was_whole) = (self.files.sweep_pause(), false);
        loop {
            tokio::time::sleep(pause).await;
            let is_whole = self.files.membership.is_whole();
            let grace = if std::mem::replace(&mut was_whole, is_whole) && is_whole { 2 * pause } else { UNUSED_CODE };
            let (bundles, stored) = (self.clone(), self.store().ids());
            self.notes.0.lock().retain(|id, _| self.store().bundle(id).is_some());
            if !stored.is_empty() {
                self.files.context.lifecycle().blocking().run(move || bundles.sweep(&stored, grace)).await.ok();
            }
        }
    }

    /// Stores a manifest, and makes room for its pieces.
    pub(super) async fn add(
        self: &Arc<Self>,
        id: &BundleId,
        manifest: CheckedManifest,
    ) -> Result<Result<Arc<StoredBundle>, CodeError>, Unavailable> {
        let manifest = Arc::new(manifest);
        let add = |spares: Option<BTreeSet<BundleId>>| {
            let (bundles, id, manifest) = (self.clone(), id.clone(), manifest.clone());
            self.files.on_disk(move |_| Ok(bundles.add_among(&id, &manifest, spares.as_ref())))
        };
        match add(None).await? {
            Err(CodeError::NoRoom(_)) => add(Some(self.spares().await?)).await,
            added => Ok(added),
        }
    }

    /// Until the spares are known, only what ranks before them gives way. Blocks.
    fn add_among(
        &self,
        new: &BundleId,
        manifest: &CheckedManifest,
        spares: Option<&BTreeSet<BundleId>>,
    ) -> Result<Arc<StoredBundle>, CodeError> {
        let in_use = self.uses.bundles_in_use();
        let new_age = in_use.get(new).map_or(0, |used| used.age);
        let ranked = |id: BundleId| {
            let (Note { wanted, needed, was_published }, is_own) = (self.notes.of(&id), id.namespace == new.namespace);
            let rank = match in_use.get(&id) {
                None if was_published || needed.elapsed() >= ABANDONED => Rank::Abandoned,
                None if is_own && new_age == 0 => Rank::Upload,
                Some(_) if spares.is_some_and(|spares| spares.contains(&id)) => Rank::Spare,
                Some(used) if (is_own || used.age > 1) && used.age > new_age => {
                    Rank::History { age: Reverse(used.age) }
                }
                _ => return None,
            };
            Some((rank, wanted, id))
        };
        let order = BTreeSet::from_iter(self.store().ids().into_iter().filter(|id| id != new).filter_map(ranked));
        let expendable = order.iter().filter(|(rank, ..)| spares.is_some() || *rank < Rank::Spare);
        let room = Room {
            // The current revisions and a new one always fit.
            namespace_bytes: self.uses.allowed_bytes(&new.namespace).map(|bytes| bytes.saturating_mul(2)),
            expendable: expendable
                .map(|(rank, _, id)| Expendable { id: id.clone(), is_history: *rank > Rank::Upload })
                .collect(),
        };
        let bundle = self.store().add(&new.namespace, manifest, &room)?;
        let uploads = order.iter().filter(|(.., id)| id.namespace == new.namespace && !in_use.contains_key(id));
        // Each awaited piece takes memory, and costs its client nothing.
        let mut awaited = bundle.missing_count();
        for (newer, (.., id)) in (1..).zip(uploads.rev()) {
            awaited += self.store().bundle(id).map_or(0, |upload| upload.missing_count());
            if newer >= MOST_UPLOADS || awaited > MOST_PIECES {
                self.store().remove(id);
            }
        }
        Ok(bundle)
    }

    async fn spares(&self) -> Result<BTreeSet<BundleId>, Unavailable> {
        let (mut copies, peers) = (Vec::from_iter(self.in_use().await?), self.files.able_peers());
        copies.retain(|(id, used)| {
            used.is_published && !self.is_depot(used, &peers) && self.store().bundle(id).is_some()
        });
        copies.sort_by_cached_key(|(id, _)| self.notes.of(id).wanted);
        let asked =
            Vec::from_iter(copies.iter().take(MOST_SPARES).map(|(id, used)| self.is_kept_elsewhere(id, used, &peers)));
        let answers = join_all(asked).await;
        Ok(copies.into_iter().zip(answers).filter(|(_, is_kept)| *is_kept).map(|((id, _), _)| id).collect())
    }

    /// Blocks.
    fn sweep(&self, stored: &[BundleId], grace: Duration) {
        let in_use = self.uses.bundles_in_use();
        for id in stored {
            let note = self.notes.change(id, |note| {
                if let Some(used) = in_use.get(id) {
                    (note.needed, note.was_published) = (Instant::now(), used.is_published);
                }
            });
            if !in_use.contains_key(id) && note.needed.elapsed() >= if note.was_published { grace } else { UNUSED_CODE }
            {
                self.store().remove(id);
            }
        }
    }
}

impl Notes {
    pub(super) fn on_announced(&self, id: &BundleId) {
        self.0.lock().insert(id.clone(), Note::new());
    }

    pub(super) fn on_wanted(&self, id: &BundleId) {
        self.change(id, |note| *note = Note { was_published: note.was_published, ..Note::new() });
    }

    /// A piece does not say which upload it belongs to, so it counts for all that are under way in its namespace.
    pub(super) fn on_piece(&self, namespace: &str) {
        let mut notes = self.0.lock();
        for (_, note) in notes.range_mut(BundleId::new(namespace, "")..).take_while(|(id, _)| id.namespace == namespace)
        {
            if !note.was_published && note.needed.elapsed() < ABANDONED {
                note.needed = Instant::now();
            }
        }
    }

    fn of(&self, id: &BundleId) -> Note {
        self.change(id, |_| {})
    }

    fn change(&self, id: &BundleId, with: impl FnOnce(&mut Note)) -> Note {
        let mut notes = self.0.lock();
        let note = notes.entry(id.clone()).or_insert_with(Note::new);
        with(note);
        *note
    }
}

impl Note {
    fn new() -> Self {
        Self { wanted: Instant::now(), needed: Instant::now(), was_published: false }
    }
}
