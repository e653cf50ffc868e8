//! A checked model of [`embermesh_core::replication`]: one activation, four nodes, every order of events.
//!
//! Any message may be late or lost, either side may give its pair up at any moment, and nodes restart or are lost with their
//! disks. The core's `Replica` and `Votes` make all decisions.

use std::collections::BTreeSet;

use embermesh_core::ActivationId;
use embermesh_core::replication::{Next, PairId, PairState, Replica, Role, Votes};
use stateright::{Checker, HasDiscoveries, Model, Property};

const ID: ActivationId = ActivationId(1);
const NODES: usize = 4;
const SIDES: [Role; 2] = [Role::Primary, Role::Backup];

/// How much may happen in one run.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    pub pairs: usize,
    pub restarts: u8,
    pub losses: u8,
    pub has_witness: bool,
}

#[derive(Debug)]
pub struct Report {
    pub states: usize,
    /// The broken invariant, and the moves that break it.
    pub violation: Option<(&'static str, Vec<Move>)>,
    /// In some run the activation ran at another node after its first one was lost.
    pub saw_takeover: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    hosts: [Host; NODES],
    pairs: Vec<Pair>,
    is_promised: bool,
    /// The node of each run.
    runs: Vec<usize>,
    /// The nodes whose record anybody could see.
    records: BTreeSet<usize>,
    restarts: u8,
    losses: u8,
    /// A node was lost before an earlier failure was repaired: the activation may be lost, but still runs at most once.
    is_overwhelmed: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Host {
    is_lost: bool,
    votes: Votes,
    entry: Option<Entry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Entry {
    pair: usize,
    replica: Replica,
    latest: Progress,
    on_disk: Progress,
    /// This incarnation of the node recorded the dispatch and has yet to make it.
    dispatches: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Progress {
    Waiting,
    Dispatched,
    Ended { by: usize },
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Pair {
    /// Nodes, by role.
    members: Vec<usize>,
    /// By side: its bid is on the network, and may arrive at any time.
    bids: [bool; 2],
    batch: Option<Progress>,
    acknowledgement: Option<u64>,
    /// On the backup's disk.
    copy: Option<Progress>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Move {
    /// The node does what `Replica::next` says. A new pair gets the `choice`th other node as its backup.
    Step {
        node: usize,
        choice: usize,
    },
    BatchArrives {
        pair: usize,
    },
    AcknowledgementArrives {
        pair: usize,
    },
    Bids {
        pair: usize,
        side: Role,
    },
    BidArrives {
        pair: usize,
        side: Role,
        voter: Role,
    },
    VoteArrives {
        pair: usize,
        side: Role,
        voter: Role,
    },
    TakesOver {
        pair: usize,
    },
    Restarts {
        node: usize,
    },
    IsLost {
        node: usize,
    },
}

impl Bounds {
    pub fn check(self) -> Report {
        let checker = self.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
        let mut found = checker.discoveries();
        Report {
            states: checker.unique_state_count(),
            saw_takeover: found.remove("takeover").is_some(),
            violation: found.into_iter().next().map(|(name, path)| (name, path.into_actions())),
        }
    }

    /// Whether progress needs a further fault or a message from a lost node.
    fn is_stuck(&self, state: &State) -> bool {
        let mut moves = Vec::new();
        self.actions(state, &mut moves);
        let is_lost = |pair: usize, role: Role| state.hosts[state.pairs[pair].members[role as usize]].is_lost;
        !moves.into_iter().any(|made| match made {
            Move::Restarts { .. } | Move::IsLost { .. } => false,
            Move::VoteArrives { pair, voter, .. } if is_lost(pair, voter) => false,
            Move::BidArrives { pair, side, .. } if is_lost(pair, side) => false,
            _ => self.next_state(state, made).is_some(),
        })
    }
}

impl Model for Bounds {
    type State = State;
    type Action = Move;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.form_pair(self, 0, 0);
        state.hosts[0].entry = Some(Entry::stored(0, Role::Primary, Progress::Waiting));
        vec![state]
    }

    fn actions(&self, state: &State, moves: &mut Vec<Move>) {
        for node in (0..NODES).filter(|node| state.hosts[*node].entry.is_some()) {
            moves.extend((0..2).map(|choice| Move::Step { node, choice }));
            moves.extend((state.restarts < self.restarts).then_some(Move::Restarts { node }));
        }
        for (pair, now) in state.pairs.iter().enumerate() {
            moves.extend(now.batch.map(|_| Move::BatchArrives { pair }));
            moves.extend(now.acknowledgement.map(|_| Move::AcknowledgementArrives { pair }));
            moves.extend(now.copy.map(|_| Move::TakesOver { pair }));
            for side in SIDES {
                if !now.bids[side as usize] {
                    moves.push(Move::Bids { pair, side });
                    continue;
                }
                let roles = [Role::Primary, Role::Backup, Role::Witness].into_iter().take(now.members.len());
                for voter in roles.filter(|voter| *voter != side) {
                    moves.extend([Move::BidArrives { pair, side, voter }, Move::VoteArrives { pair, side, voter }]);
                }
            }
        }
        if state.losses < self.losses {
            moves.extend((0..NODES).map(|node| Move::IsLost { node }));
        }
    }

    fn next_state(&self, last: &State, made: Move) -> Option<State> {
        let mut next = last.clone();
        next.make(self, made)?;
        (next != *last).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("A1_started_at_most_once", |_, state: &State| state.runs.len() <= 1),
            Property::always("A5_accepted_has_one_outcome", |bounds: &Self, state: &State| match state.records.len() {
                0 => !state.is_promised || state.is_overwhelmed || !bounds.is_stuck(state),
                records => records == 1,
            }),
            Property::sometimes("takeover", |_, state: &State| {
                state.hosts[0].is_lost && state.runs.iter().any(|node| *node != 0)
            }),
        ]
    }
}

impl State {
    /// None if the move is not possible.
    fn make(&mut self, bounds: &Bounds, made: Move) -> Option<()> {
        match made {
            Move::Step { node, choice } => self.step(bounds, node, choice)?,
            Move::BatchArrives { pair } => {
                let progress = self.pairs[pair].batch.take()?;
                let backup = self.member(pair, Role::Backup)?;
                if backup.votes.takes_copies(id_of(pair)) && backup.entry.is_none() {
                    self.pairs[pair].acknowledgement = Some(progress.version());
                    self.pairs[pair].copy = Some(progress);
                    if let Progress::Ended { by } = progress {
                        self.pairs[pair].copy = None;
                        self.records.insert(by);
                    }
                }
            }
            Move::AcknowledgementArrives { pair } => {
                let version = self.pairs[pair].acknowledgement.take()?;
                self.entry_in(pair)?.replica.copied = version;
            }
            Move::Bids { pair, side } => {
                let copy = self.pairs[pair].copy;
                // The backup may bid for the sake of other activations, before it has this one.
                let has_entry = side == Role::Backup || self.entry_in(pair).is_some();
                let host = self.member(pair, side).filter(|_| has_entry)?;
                if !bounds.has_witness {
                    host.votes.on_vote(id_of(pair), side, Votes::without_witness(), copy.iter().map(|_| ID));
                }
                self.pairs[pair].bids[side as usize] = true;
            }
            Move::BidArrives { pair, side, voter } => {
                self.member(pair, voter)?.votes.on_bid(id_of(pair), voter, side);
            }
            Move::VoteArrives { pair, side, voter } => {
                let vote = self.hosts[self.pairs[pair].members[voter as usize]].votes.get(id_of(pair))?.clone();
                let copies = self.pairs[pair].copy.into_iter().map(|_| ID);
                self.member(pair, side)?.votes.on_vote(id_of(pair), side, (voter, vote), copies);
            }
            Move::TakesOver { pair } => {
                let progress = self.pairs[pair].copy.take()?;
                let backup = self.member(pair, Role::Backup)?;
                if backup.votes.get(id_of(pair))?.leaves_to(Role::Backup, ID) {
                    backup.entry = Some(Entry::stored(pair, Role::Backup, progress));
                }
            }
            Move::Restarts { node } => {
                let entry = self.hosts[node].entry.as_mut()?;
                *entry = Entry::stored(entry.pair, entry.replica.side, entry.on_disk);
                self.pairs[entry.pair].bids[entry.replica.side as usize] = true;
                self.restarts += 1;
            }
            Move::IsLost { node } => {
                self.is_overwhelmed |= !self.withstands_loss_of(node);
                let host = Some(&mut self.hosts[node]).filter(|host| !host.is_lost)?;
                (host.is_lost, host.entry) = (true, None);
                self.losses += 1;
            }
        }
        Some(())
    }

    fn step(&mut self, bounds: &Bounds, node: usize, choice: usize) -> Option<()> {
        let mut entry = self.hosts[node].entry.take()?;
        let pair = &mut self.pairs[entry.pair];
        let state = match self.hosts[node].votes.get(id_of(entry.pair)) {
            Some(vote) => PairState::Decided(vote.clone()),
            None if pair.bids[entry.replica.side as usize] => PairState::Disputed,
            None => PairState::Open,
        };
        match entry.replica.next(entry.latest.version(), &state) {
            Next::Store => (entry.on_disk, entry.replica.stored) = (entry.latest, entry.latest.version()),
            Next::Copy if pair.acknowledgement.is_none() => pair.batch = Some(entry.on_disk),
            Next::Copy | Next::AwaitVerdict | Next::Abandon => return None,
            Next::Drop => return Some(()),
            Next::Move if self.pairs.len() < bounds.pairs => {
                entry.pair = self.form_pair(bounds, node, choice)?;
                entry.replica.moved();
            }
            next @ (Next::Confirm | Next::Move) => {
                self.is_promised |= next == Next::Confirm;
                match entry.latest {
                    Progress::Waiting => (entry.latest, entry.dispatches) = (Progress::Dispatched, true),
                    Progress::Dispatched => {
                        self.runs.extend(std::mem::take(&mut entry.dispatches).then_some(node));
                        entry.latest = Progress::Ended { by: node };
                    }
                    Progress::Ended { by } => {
                        self.records.insert(by);
                        return Some(());
                    }
                }
            }
        }
        self.hosts[node].entry = Some(entry);
        Some(())
    }

    fn form_pair(&mut self, bounds: &Bounds, primary: usize, choice: usize) -> Option<usize> {
        let mut others: Vec<_> = (0..NODES).filter(|node| *node != primary && !self.hosts[*node].is_lost).collect();
        let backup = (choice < others.len()).then(|| others.remove(choice))?;
        let witness = others.last().copied().filter(|_| bounds.has_witness);
        self.pairs.push(Pair { members: [primary, backup].into_iter().chain(witness).collect(), ..Pair::default() });
        Some(self.pairs.len() - 1)
    }

    /// The newest pair is whole and undisputed, and has its copy. Without a witness it can't lose its backup.
    fn withstands_loss_of(&self, node: usize) -> bool {
        self.pairs.last().is_some_and(|pair| {
            let is_whole = pair.members.iter().all(|member| !self.hosts[*member].is_lost);
            is_whole && pair.copy.is_some() && pair.bids == [false; 2] && pair.members[1..] != [node]
        })
    }

    fn member(&mut self, pair: usize, role: Role) -> Option<&mut Host> {
        Some(&mut self.hosts[self.pairs[pair].members[role as usize]]).filter(|host| !host.is_lost)
    }

    fn entry_in(&mut self, pair: usize) -> Option<&mut Entry> {
        self.member(pair, Role::Primary)?.entry.as_mut().filter(|entry| entry.pair == pair)
    }
}

impl Entry {
    fn stored(pair: usize, side: Role, progress: Progress) -> Self {
        let replica = Replica { activation: ID, side, stored: progress.version(), copied: 0 };
        Self { pair, replica, latest: progress, on_disk: progress, dispatches: false }
    }
}

impl Progress {
    fn version(self) -> u64 {
        match self {
            Self::Waiting => 1,
            Self::Dispatched => 2,
            Self::Ended { .. } => 3,
        }
    }
}

fn id_of(pair: usize) -> PairId {
    PairId(pair as u128 + 1)
}
