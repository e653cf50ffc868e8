//! A checked model of [`embermesh_core::schedule`]: one schedule with two ticks, every order of events.
//!
//! Any message may be late or lost, either side may give its pair up at any moment, and nodes restart or are lost with their
//! disks. A clock shows any time whenever it is read. The core's `Cursor`, `Custody` and `Votes` make all decisions.

use std::collections::BTreeMap;

use embermesh_core::ActivationId;
use embermesh_core::replication::{PairId, Role, Votes};
use embermesh_core::schedule::{ALONE, Batch, Cursor, CursorId, Custody, Interval, Overlap, Plan, Policy};
use stateright::{Checker, HasDiscoveries, Model, Property};

const ID: CursorId = ActivationId(1);
/// The schedule is made at the first of these times, and has ticks at the others.
const TIMES: [u64; 3] = [1, 2, 3];
const ROLES: [Role; 3] = [Role::Primary, Role::Backup, Role::Witness];

/// How much may happen in one run.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Up to three.
    pub nodes: usize,
    pub pairs: usize,
    /// Looks at a clock.
    pub readings: u8,
    /// Restarts, and losses of a node with its disk.
    pub crashes: u8,
}

#[derive(Debug)]
pub struct Report {
    pub states: usize,
    /// The broken invariant, and the moves that break it.
    pub violation: Option<(&'static str, Vec<(usize, Move)>)>,
    /// In some run the two ticks ran at different nodes.
    pub saw_takeover: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// `None` once it is lost.
    hosts: Vec<Option<Host>>,
    pairs: BTreeMap<PairId, Pair>,
    /// The time and node of each run.
    runs: Vec<(u64, usize)>,
    readings: u8,
    crashes: u8,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Host {
    custody: Custody,
    votes: Votes,
    disk: BTreeMap<PairId, Cursor>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Pair {
    /// The next node is the backup, and the third the witness.
    primary: usize,
    /// The batch under way, and whether the backup has taken it.
    batch: Option<(Batch, bool)>,
}

/// What happens at one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Move {
    Reads(u64),
    /// It also notices that its clock was set ahead.
    JumpsTo(u64),
    /// It also sends the batch.
    Writes,
    BeginsPair,
    EndsPair,
    GetsBatch(PairId),
    GetsAcknowledgement(PairId),
    Bids {
        pair: PairId,
        voter: Role,
        is_answered: bool,
    },
    Restarts,
    IsLost,
}

impl Bounds {
    pub fn check(self) -> Report {
        let checker = self.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        let mut found = checker.discoveries();
        Report {
            states: checker.unique_state_count(),
            saw_takeover: found.remove("takeover").is_some(),
            violation: found.into_iter().next().map(|(name, path)| (name, path.into_actions())),
        }
    }
}

impl Model for Bounds {
    type State = State;
    type Action = (usize, Move);

    fn init_states(&self) -> Vec<State> {
        let (mut hosts, mut cursor) = (vec![Host::default(); self.nodes], Cursor::default());
        advance(&mut cursor, TIMES[0], false);
        hosts[0].custody.insert(ID, cursor);
        hosts[0].write();
        vec![State { hosts: hosts.into_iter().map(Some).collect(), ..State::default() }]
    }

    fn actions(&self, state: &State, all: &mut Vec<Self::Action>) {
        for (node, Host { custody, disk, .. }) in
            state.hosts.iter().enumerate().filter_map(|(node, host)| Some((node, host.as_ref()?)))
        {
            let mut moves = Vec::new();
            if !custody.own().is_empty() {
                // Only a jump over a tick differs from a reading, and only in what the cursor shows.
                let jump = (self.nodes == 1).then_some(Move::JumpsTo(TIMES[2]));
                moves.extend(TIMES.into_iter().map(Move::Reads).chain(jump).filter(|_| state.readings < self.readings));
                moves.extend((custody.pair() != ALONE).then_some(Move::EndsPair));
                moves.extend((custody.pair() == ALONE && state.pairs.len() < self.pairs).then_some(Move::BeginsPair));
            }
            if !disk.is_empty() {
                moves.push(Move::Writes);
                moves.extend([Move::Restarts, Move::IsLost].into_iter().filter(|_| state.crashes < self.crashes));
            }
            for (id, pair) in &state.pairs {
                match (state.role(*id, node), &pair.batch) {
                    (Role::Backup, Some((_, false))) => moves.push(Move::GetsBatch(*id)),
                    (Role::Primary, Some((_, true))) => moves.push(Move::GetsAcknowledgement(*id)),
                    _ => {}
                }
            }
            for (pair, side) in custody.held_pairs() {
                for voter in ROLES.into_iter().filter(|voter| *voter != side) {
                    moves.extend([true, false].map(|is_answered| Move::Bids { pair, voter, is_answered }));
                }
            }
            all.extend(moves.into_iter().map(|made| (node, made)));
        }
    }

    fn next_state(&self, last: &State, (node, made): Self::Action) -> Option<State> {
        let mut next = last.clone();
        let mut host = next.hosts[node].take()?;
        next.make(node, &mut host, made)?;
        next.hosts[node] = (made != Move::IsLost).then_some(host);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("T1_tick_at_most_once", |_, state: &State| state.runs.is_sorted_by(|a, b| a.0 < b.0)),
            Property::always("T2_no_silent_miss", |_, state: &State| {
                state.hosts.iter().flatten().flat_map(|host| host.disk.values()).all(shows_all)
            }),
            Property::always("T3_cursor_is_kept", |_, state: &State| {
                state.hosts.iter().any(|host| host.as_ref().is_none_or(|host| host.custody.range(..).next().is_some()))
            }),
            Property::sometimes(
                "takeover",
                |_, state: &State| matches!(state.runs[..], [(_, one), (_, other)] if one != other),
            ),
        ]
    }
}

impl State {
    /// None if the move is not possible.
    fn make(&mut self, node: usize, host: &mut Host, made: Move) -> Option<()> {
        match made {
            Move::Reads(now) | Move::JumpsTo(now) => {
                self.readings += 1;
                host.custody.edit(ID, |cursor| advance(cursor, now, made == Move::JumpsTo(now)));
            }
            Move::Writes => {
                host.write();
                let pair = self.pairs.get_mut(&host.custody.pair());
                if pair.as_ref().is_none_or(|pair| pair.batch.is_none()) {
                    let batch = host.custody.take_batch();
                    pair.into_iter()
                        .filter(|_| !batch.changes.is_empty())
                        .for_each(|pair| pair.batch = Some((batch.clone(), false)));
                    self.run(node, host.custody.on_stored(&batch, Role::Primary));
                }
            }
            Move::BeginsPair => {
                let id = PairId(self.pairs.len() as u128 + 1);
                self.pairs.insert(id, Pair { primary: node, batch: None });
                host.custody.begin_pair(id);
            }
            Move::EndsPair => host.custody.end_pair(),
            Move::GetsBatch(pair) => {
                let (batch, is_taken) = self.pairs.get_mut(&pair)?.batch.as_mut()?;
                *is_taken = host.custody.on_batch(batch.clone(), &host.votes);
                host.write();
            }
            Move::GetsAcknowledgement(pair) => {
                let (batch, _) = self.pairs.get_mut(&pair)?.batch.take()?;
                self.run(node, host.custody.on_stored(&batch, Role::Backup));
            }
            Move::Bids { pair, voter, is_answered } => {
                let (side, held) = host.custody.bid(pair)?;
                let answer = match (0..self.hosts.len()).find(|other| self.role(pair, *other) == voter) {
                    Some(other) => (voter, self.hosts[other].as_mut()?.votes.on_bid(pair, voter, side)?.clone()),
                    None => Votes::without_witness(),
                };
                if is_answered && let Some(verdict) = host.votes.on_vote(pair, side, answer, held.into_iter()) {
                    host.custody.on_verdict(pair, verdict);
                }
            }
            Move::Restarts | Move::IsLost => {
                self.crashes += 1;
                host.custody = Custody::default();
                for (pair, cursor) in &host.disk {
                    host.custody.restore(*pair, self.role(*pair, node), ID, cursor.clone());
                }
            }
        }
        Some(())
    }

    fn role(&self, pair: PairId, node: usize) -> Role {
        self.pairs
            .get(&pair)
            .map_or(Role::Primary, |pair| ROLES[(self.hosts.len() + node - pair.primary) % self.hosts.len()])
    }

    fn run(&mut self, node: usize, ticks: Vec<(CursorId, u64)>) {
        self.runs.extend(ticks.into_iter().map(|(_, at)| (at, node)));
        self.runs.sort_unstable();
    }
}

impl Host {
    fn write(&mut self) {
        for (pair, _, cursor) in self.custody.take_rows() {
            self.disk.remove(&pair);
            self.disk.extend(cursor.map(|cursor| (pair, cursor.clone())));
        }
    }
}

fn advance(cursor: &mut Cursor, now: u64, has_jumped: bool) {
    let (timetable, policy) =
        (Some(Interval { period_ms: 1, phase_ms: 0 }), Policy { overlap: Overlap::Run, ..Policy::default() });
    cursor.advance(&Plan { timetable, since_ms: TIMES[0], policy }, now, has_jumped);
}

/// Ticks never end here, so each that the cursor has passed is open or a miss.
fn shows_all(cursor: &Cursor) -> bool {
    let is_missed = |tick| cursor.tally.misses.iter().any(|miss| (miss.first_ms..=miss.last_ms).contains(&tick));
    (TIMES[1]..cursor.due_ms().unwrap_or(u64::MAX))
        .all(|tick| cursor.open().any(|open| open == tick) || is_missed(tick))
}
