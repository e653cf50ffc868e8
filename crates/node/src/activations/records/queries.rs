//! Queries the activation records of the whole mesh from any node.
//!
//! The node reads its own records (`here`) and queries its live peers (`asking`), which don't forward the query.
//! `merging` combines the results into one list. The response names the nodes that did not respond in time, since their
//! records are missing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use embermesh_core::{ActivationId, NodeId};
use embermesh_store::{ActivationFilter, ActivationRecord, ActivationSummary, MAX_LIST_BYTES, StoreError};
use futures::stream::{self, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::Status;

use super::Records;
use super::local::{Found, Wanted};
use super::merging::Merging;
use crate::context::activation_id::Mark;
use crate::peers::{Client, RecordSources};
use crate::tenants::shared_room::{SharedRoom, Taken};

/// How long a peer may take to begin its answer.
const ANSWER: Duration = Duration::from_secs(2);
/// The timeout for peers whose mark matches an activation's id. After it, all other peers are queried too.
const HEAD_START: Duration = Duration::from_millis(500);
/// Peers that are asked at once for one caller.
const AT_ONCE: usize = 64;
/// The limit of one namespace's concurrent mesh-wide queries. Further callers wait for up to `ANSWER`.
const CALLERS: u32 = 16;
/// The limit of peers' queries that are served concurrently.
const ANSWERS: usize = 64;
/// The timeout for merging a list. A query that exceeds it reaches too far back.
const LONGEST_LIST: Duration = Duration::from_secs(10);
/// Whole records that are fetched at once for one list.
const WHOLE_AT_ONCE: usize = 8;

/// Concurrency limits that bound the load of record queries on this node and the mesh.
#[derive(Debug)]
pub(super) struct RecordTurns {
    callers: SharedRoom,
    /// Searches for abandoned activations.
    abandoned: Semaphore,
    answers: Arc<Semaphore>,
}

impl Default for RecordTurns {
    fn default() -> Self {
        Self {
            callers: SharedRoom::new(CALLERS + CALLERS / 4, CALLERS),
            abandoned: Semaphore::new(CALLERS as usize),
            answers: Arc::new(Semaphore::new(ANSWERS)),
        }
    }
}

impl RecordTurns {
    async fn for_caller(&self, namespace: &str) -> Result<Taken, RecordsError> {
        self.callers.take(namespace, 1, ANSWER).await.ok_or(RecordsError::Busy)
    }

    pub(super) async fn for_peers(&self) -> Result<OwnedSemaphorePermit, Status> {
        let turn = self.answers.clone().acquire_owned().await;
        turn.map_err(|_| Status::unavailable("this node is shutting down"))
    }
}

/// Why a mesh-wide query failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordsError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("this node is already serving {CALLERS} activation queries: try again in a moment")]
    Busy,
    #[error(
        "the list was not complete within {} s: the query reaches too far back; narrow it with `upto`, `since` or `name` instead of a large `skip`",
        LONGEST_LIST.as_secs()
    )]
    TooFar,
}

/// The combined result from the nodes that responded.
#[derive(Debug)]
pub(crate) struct Gathered<T> {
    pub(crate) found: T,
    /// Nodes whose records are missing from the result.
    pub(crate) unanswered: Vec<NodeId>,
}

/// One page of a list.
#[derive(Debug)]
pub(crate) struct Listed<T> {
    pub(crate) lines: Vec<T>,
    /// Nodes whose records are missing from the list.
    pub(crate) unanswered: Vec<NodeId>,
    /// The `skip` of the next page, if the list goes on.
    pub(crate) next_skip: Option<usize>,
}

/// The result of looking up one activation.
#[derive(Debug)]
pub(crate) enum Sought {
    Record(Arc<ActivationRecord>),
    /// Node `at` has accepted the activation, which has not ended yet.
    Unfinished {
        at: NodeId,
    },
    Unknown,
}

/// Which activations are listed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) namespace: &'a str,
    /// Whether to query the whole mesh instead of only this node.
    pub(crate) all_nodes: bool,
}

/// Where records are.
#[derive(Debug, Clone)]
enum Place {
    Here,
    Peer(NodeId, Client),
}

impl Records {
    /// Finds an activation's record on any node. Peers whose mark matches the id are asked before the others.
    pub(crate) async fn find_record(
        &self,
        scope: Scope<'_>,
        id: ActivationId,
    ) -> Result<Gathered<Sought>, RecordsError> {
        let sought = |found, at: &NodeId| match found {
            Found::Record(record) => Some(Sought::Record(record)),
            Found::Unfinished => Some(Sought::Unfinished { at: at.clone() }),
            _ => None,
        };
        let mut unanswered = Vec::new();
        let here = sought(self.records_here(scope.namespace, Wanted::Record(id)).await?, self.context.identity().id());
        if let Some(found) = here {
            return Ok(Gathered { found, unanswered });
        }
        if scope.all_nodes {
            let RecordSources { to_ask, silent } = self.record_sources().await;
            let (mut round, mut others): (Vec<_>, Vec<_>) =
                to_ask.into_iter().partition(|(peer, ..)| Mark::of(peer).is_on(id));
            let mut turn = None;
            for patience in [HEAD_START, ANSWER] {
                let answers = stream::iter(round).map(|peer| async move {
                    let found = self.ask_for_records(peer.clone(), scope.namespace, Wanted::Record(id), patience);
                    (found.await, peer)
                });
                let mut answers = answers.buffer_unordered(AT_ONCE);
                let mut late = Vec::new();
                while let Some((found, peer)) = answers.next().await {
                    match found {
                        Some(found) => {
                            if let Some(found) = sought(found, &peer.0) {
                                return Ok(Gathered { found, unanswered });
                            }
                        }
                        None => late.push(peer),
                    }
                }
                drop(answers);
                round = late;
                round.append(&mut others);
                if turn.is_none() && !round.is_empty() {
                    turn = Some(self.turns.for_caller(scope.namespace).await?);
                }
            }
            unanswered = silent;
            unanswered.extend(round.into_iter().map(|(peer, ..)| peer));
            unanswered.sort_unstable();
        }
        Ok(Gathered { found: Sought::Unknown, unanswered })
    }

    /// Whether a live peer has the activation's record or is still processing it.
    pub(crate) async fn is_known_to_peers(&self, namespace: &str, id: ActivationId) -> bool {
        self.any_peer_has(namespace, &Wanted::Record(id), is_known).await
    }

    pub(crate) async fn ends_later_at_peer(&self, namespace: &str, id: ActivationId, than_ms: u64) -> bool {
        let is_later = |found: &Found| matches!(found, Found::Record(record) if record.end_ms > than_ms);
        self.any_peer_has(namespace, &Wanted::Record(id), is_later).await
    }

    /// Whether a live node runs the tick for a peer, which may be dead.
    pub(crate) async fn runs_at_owner(&self, namespace: &str, tick: ActivationId) -> bool {
        self.leases.runs_tick(tick) || self.any_peer_has(namespace, &Wanted::RunningTick(tick), is_known).await
    }

    async fn any_peer_has(&self, namespace: &str, wanted: &Wanted, fits: impl Fn(&Found) -> bool) -> bool {
        let _turn = self.turns.abandoned.acquire().await;
        let peers = stream::iter(self.record_sources().await.to_ask);
        let answers = peers.map(|peer| self.ask_for_records(peer, namespace, wanted.clone(), ANSWER));
        answers.buffer_unordered(AT_ONCE).any(|found| std::future::ready(found.as_ref().is_some_and(&fits))).await
    }

    /// Lists activation summaries, newest first.
    pub(crate) async fn list_records(
        &self,
        scope: Scope<'_>,
        filter: &ActivationFilter,
        unfinished: bool,
    ) -> Result<Listed<ActivationSummary>, RecordsError> {
        let (_turn, places, silent) = self.places(scope).await?;
        let Listed { lines, unanswered, next_skip } = self.merged(scope, filter, unfinished, &places, silent).await?;
        Ok(Listed { lines: lines.into_iter().map(|(_, line)| line).collect(), unanswered, next_skip })
    }

    /// Lists full records. The page ends early at `MAX_LIST_BYTES`.
    pub(crate) async fn list_whole_records(
        &self,
        scope: Scope<'_>,
        filter: &ActivationFilter,
    ) -> Result<Listed<Arc<ActivationRecord>>, RecordsError> {
        let (_turn, places, silent) = self.places(scope).await?;
        let Listed { lines, mut unanswered, mut next_skip } =
            self.merged(scope, filter, false, &places, silent).await?;
        let fell_silent: Vec<AtomicBool> = places.iter().map(|_| AtomicBool::new(false)).collect();
        let (places, fell_silent) = (&places, &fell_silent);
        let fetches = stream::iter(lines).map(|(number, line)| async move {
            let id = u128::from_str_radix(&line.activation_id, 16).unwrap_or_default();
            // Skip a node that has already failed to respond.
            if fell_silent[number].load(Ordering::Relaxed) {
                return Ok(None);
            }
            let wanted = Wanted::Record(ActivationId(id));
            Ok::<_, StoreError>(match self.ask_at(places[number].clone(), scope.namespace, wanted).await? {
                Some(Found::Record(record)) => Some(record),
                // The record expired after it was listed.
                Some(_) => None,
                None => {
                    fell_silent[number].store(true, Ordering::Relaxed);
                    None
                }
            })
        });
        let mut fetches = fetches.buffered(WHOLE_AT_ONCE).enumerate();
        let (mut records, mut bytes) = (Vec::new(), 0);
        while let Some((position, record)) = fetches.next().await {
            let Some(record) = record? else { continue };
            bytes += record.approximate_bytes();
            if bytes > MAX_LIST_BYTES && !records.is_empty() {
                next_skip = Some(filter.skip.saturating_add(position));
                break;
            }
            records.push(record);
        }
        drop(fetches);
        let silent = places.iter().zip(fell_silent).filter(|(_, silent)| silent.load(Ordering::Relaxed));
        unanswered.extend(silent.filter_map(|(place, _)| place.peer()));
        unanswered.sort_unstable();
        Ok(Listed { lines: records, unanswered, next_skip })
    }

    /// Counts the matching records, minus `filter.skip`.
    pub(crate) async fn count_records(
        &self,
        scope: Scope<'_>,
        filter: &ActivationFilter,
    ) -> Result<Gathered<u64>, RecordsError> {
        if !scope.all_nodes {
            let found = self.count(scope.namespace, filter.clone()).await?;
            return Ok(Gathered { found, unanswered: Vec::new() });
        }
        let (_turn, places, mut unanswered) = self.places(scope).await?;
        let counted = ActivationFilter { skip: 0, ..filter.clone() };
        let counts = stream::iter(places).map(|place| {
            let wanted = Wanted::Count(counted.clone());
            async move { (place.peer(), self.ask_at(place, scope.namespace, wanted).await) }
        });
        let mut counts = counts.buffer_unordered(AT_ONCE);
        let mut total: u64 = 0;
        while let Some((peer, found)) = counts.next().await {
            match found? {
                Some(Found::Count(count)) => total = total.saturating_add(count),
                _ => unanswered.extend(peer),
            }
        }
        drop(counts);
        unanswered.sort_unstable();
        Ok(Gathered { found: total.saturating_sub(filter.skip as u64), unanswered })
    }

    /// The merged list. Each summary comes with the index of its source in `places`.
    async fn merged(
        &self,
        scope: Scope<'_>,
        filter: &ActivationFilter,
        unfinished: bool,
        places: &[Place],
        mut unanswered: Vec<NodeId>,
    ) -> Result<Listed<(usize, ActivationSummary)>, RecordsError> {
        let until = Instant::now() + LONGEST_LIST;
        // One more line shows whether the list goes on.
        let mut merging = Merging::new(places.len(), &ActivationFilter { limit: filter.limit + 1, ..filter.clone() });
        loop {
            let wanted = merging.advance();
            if wanted.is_empty() {
                break;
            }
            if Instant::now() >= until {
                return Err(RecordsError::TooFar);
            }
            let pages = stream::iter(wanted).map(|(number, page)| {
                let wanted = Wanted::Page { filter: page.clone(), unfinished };
                async move { (number, page, self.ask_at(places[number].clone(), scope.namespace, wanted).await) }
            });
            let mut pages = pages.buffer_unordered(AT_ONCE);
            while let Some((number, asked, found)) = pages.next().await {
                let is_taken = match found? {
                    Some(Found::Page(page)) => merging.fill(number, &asked, page),
                    _ => false,
                };
                if !is_taken {
                    merging.give_up(number);
                    unanswered.extend(places[number].peer());
                }
            }
        }
        unanswered.sort_unstable();
        let mut lines = merging.finish();
        let next_skip = (lines.len() > filter.limit).then(|| filter.skip.saturating_add(filter.limit));
        lines.truncate(filter.limit);
        Ok(Listed { lines, unanswered, next_skip })
    }

    async fn ask_at(&self, place: Place, namespace: &str, wanted: Wanted) -> Result<Option<Found>, StoreError> {
        match place {
            Place::Here => self.records_here(namespace, wanted).await.map(Some),
            Place::Peer(peer, client) => Ok(self.ask_for_records((peer, client), namespace, wanted, ANSWER).await),
        }
    }

    /// Returns a query permit, the nodes to query, and the nodes whose records are unavailable.
    async fn places(&self, scope: Scope<'_>) -> Result<(Option<Taken>, Vec<Place>, Vec<NodeId>), RecordsError> {
        if !scope.all_nodes {
            return Ok((None, vec![Place::Here], Vec::new()));
        }
        let turn = self.turns.for_caller(scope.namespace).await?;
        let RecordSources { to_ask, silent } = self.record_sources().await;
        let peers = to_ask.into_iter().map(|(peer, client)| Place::Peer(peer, client));
        Ok((Some(turn), std::iter::once(Place::Here).chain(peers).collect(), silent))
    }

    /// Waits for the mesh first, since a node that has just started may not know any peers yet.
    async fn record_sources(&self) -> RecordSources {
        self.membership.wait_for_mesh().await;
        self.membership.peers().record_sources(self.context.config().store.retention_age)
    }
}

impl Place {
    fn peer(&self) -> Option<NodeId> {
        match self {
            Self::Here => None,
            Self::Peer(peer, ..) => Some(peer.clone()),
        }
    }
}

fn is_known(found: &Found) -> bool {
    matches!(found, Found::Record(_) | Found::Unfinished)
}
