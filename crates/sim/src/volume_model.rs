//! A checked model of [`embermesh_core::volume`]: one volume on two or three nodes, in every order of events.
//!
//! Any message may be late, lost or repeated. Nodes restart or lose their disks, and may believe any term that was ever
//! published. An operator may recover any copy at any time. The core's `Title` makes all decisions.

use std::collections::BTreeSet;

use embermesh_core::NodeId;
use embermesh_core::volume::{Duty, Replica, Role, Term, Title};
use stateright::{Checker, HasDiscoveries, Model, Property};

/// How much may happen in one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Bounds {
    pub nodes: usize,
    pub writes: u8,
    pub copies: u8,
    pub lost_disks: u8,
    pub may_recover: bool,
}

#[derive(Debug)]
pub struct Report {
    pub states: usize,
    /// The broken invariant, and the moves that break it.
    pub violation: Option<(&'static str, Vec<(usize, Move)>)>,
    /// In some run an heir served the writes of its giver.
    pub saw_move: bool,
}

/// One bit for each write.
type Writes = u8;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    hosts: Vec<Host>,
    /// All that were ever begun. A copy's time is its place here, from 1.
    copies: Vec<SentCopy>,
    gifts: Vec<Title>,
    published: BTreeSet<Term>,
    /// By era. The invariants hold before a recovery and from it on, but not across it.
    acknowledged: [Writes; 2],
    left: Bounds,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Host {
    title: Option<Title>,
    files: Writes,
    /// The era in which its program has started.
    program: Option<usize>,
    /// The copy that it receives.
    session: Option<usize>,
    /// The copy that it sends, and whether the service is held for that.
    job: Option<(usize, bool)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct SentCopy {
    to: usize,
    term: Term,
    files: Writes,
    is_committed: bool,
}

/// What happens at one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Move {
    Starts,
    Writes,
    /// Its program, its job and its session end, as at a restart.
    Stops,
    BeginsCopy {
        to: usize,
        is_last: bool,
    },
    GetsLateBegin(usize),
    Commits,
    EndsCopy {
        is_answered: bool,
    },
    GetsGift {
        gift: usize,
        is_answered: bool,
    },
    DoesDuty,
    LosesDisk,
    IsRecovered,
}

impl Bounds {
    pub fn check(self) -> Report {
        let checker = self.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        let mut found = checker.discoveries();
        Report {
            states: checker.unique_state_count(),
            saw_move: found.remove("move").is_some(),
            violation: found.into_iter().min_by_key(|(name, _)| *name).map(|(name, path)| (name, path.into_actions())),
        }
    }
}

impl Model for Bounds {
    type State = State;
    type Action = (usize, Move);

    fn init_states(&self) -> Vec<State> {
        let mut hosts = vec![Host::default(); self.nodes];
        let published = [hosts[0].title.insert(Title::of_new_volume(&id(0))).term.clone()].into();
        vec![State { hosts, copies: Vec::new(), gifts: Vec::new(), published, acknowledged: [0; 2], left: *self }]
    }

    fn actions(&self, state: &State, all: &mut Vec<Self::Action>) {
        let mut moves = vec![
            Move::Starts,
            Move::Writes,
            Move::Stops,
            Move::Commits,
            Move::DoesDuty,
            Move::LosesDisk,
            Move::IsRecovered,
        ];
        moves.extend((0..state.copies.len()).map(Move::GetsLateBegin));
        for flag in [true, false] {
            moves.push(Move::EndsCopy { is_answered: flag });
            moves.extend((0..self.nodes).map(|to| Move::BeginsCopy { to, is_last: flag }));
            moves.extend((0..state.gifts.len()).map(|gift| Move::GetsGift { gift, is_answered: flag }));
        }
        all.extend((0..self.nodes).flat_map(|node| moves.iter().map(move |made| (node, *made))));
    }

    fn next_state(&self, last: &State, (node, made): Self::Action) -> Option<State> {
        let mut next = last.clone();
        next.make(node, made)?;
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("V1_one_writer", |_, state: &State| {
                (0..2).all(|era| state.writers().filter(|(_, own)| *own == era).count() <= 1)
            }),
            Property::always("V2_no_acknowledged_write_lost", |_, state: &State| {
                state.writers().all(|(host, era)| host.files & state.acknowledged[era] == state.acknowledged[era])
            }),
            Property::always("only a recovery supersedes a primary", |_, state: &State| {
                let titles = || state.hosts.iter().filter_map(|host| host.title.as_ref());
                titles()
                    .all(|one| titles().all(|other| !one.is_outdated_by(other) || one.term.era() < other.term.era()))
            }),
            Property::sometimes("move", |_, state: &State| {
                state.hosts[1..].iter().any(|host| host.program == Some(0) && host.files != 0)
            }),
        ]
    }
}

impl State {
    /// None if the move is not possible.
    fn make(&mut self, node: usize, made: Move) -> Option<()> {
        let own = id(node);
        let host = &mut self.hosts[node];
        match made {
            Move::Starts => {
                let title = host.title.as_ref().filter(|_| host.job.is_none_or(|(_, is_held)| !is_held))?;
                self.published.iter().find(|term| term.node == own && title.may_start(&own, term))?;
                host.program = Some(title.term.era() as usize);
            }
            Move::Writes => {
                self.left.writes = self.left.writes.checked_sub(1)?;
                host.files |= 1 << self.left.writes;
                self.acknowledged[host.program?] |= 1 << self.left.writes;
            }
            Move::Stops => *host = Host { title: host.title.take(), files: host.files, ..Host::default() },
            Move::BeginsCopy { to, is_last } => {
                self.left.copies = self.left.copies.checked_sub(1)?;
                let title = host
                    .title
                    .as_ref()
                    .filter(|title| title.is_primary_at(&own) && to != node && host.job.is_none())?;
                let copy = self.copies.len();
                self.copies.push(SentCopy { to, term: title.term.clone(), files: host.files, is_committed: false });
                host.title = Some(title.offering(copy as u64 + 1));
                host.job = Some((copy, is_last));
                host.program.take_if(|_| is_last);
                self.make(to, Move::GetsLateBegin(copy))?;
                self.hosts[to].session = Some(copy);
            }
            // Its session has another number, which no sender knows.
            Move::GetsLateBegin(copy) => {
                let SentCopy { term, .. } = self.copies.get(copy).filter(|copy| copy.to == node)?;
                host.title.get_or_insert(Title::awaiting_copy(term.clone())).check_receives(term).ok()?;
                host.session = None;
            }
            Move::Commits => {
                let time = host.session.take()?;
                let copy = &mut self.copies[time];
                host.title = Some(
                    host.title
                        .as_ref()?
                        .received(copy.term.clone(), Replica { node: own, as_of_ms: time as u64 + 1 })
                        .ok()?,
                );
                host.files = copy.files;
                copy.is_committed = true;
            }
            Move::EndsCopy { is_answered } => {
                let (time, is_last) = host.job.take()?;
                let title = host.title.as_mut()?;
                let is_confirmed = is_answered && self.copies[time].is_committed;
                if is_confirmed {
                    *title = title.copied(Replica { node: id(self.copies[time].to), as_of_ms: time as u64 + 1 });
                }
                if let Some(given) = title.given(&own, is_confirmed).filter(|_| is_last) {
                    self.published.insert(given.term.clone());
                    self.gifts.push(given.clone());
                    *title = given;
                }
            }
            Move::GetsGift { gift, is_answered } => {
                let Title { term, copy, .. } = self.gifts.get(gift).filter(|gift| gift.term.node == own)?.clone();
                host.title = Some(host.title.as_ref()?.taken(term.clone(), copy.clone()?).ok()?);
                let giver =
                    (0..self.hosts.len()).find(|other| copy.as_ref().is_some_and(|copy| copy.node == id(*other)))?;
                if let Some(title) = self.hosts[giver].title.as_mut().filter(|_| is_answered) {
                    *title = title.delivered(&term);
                }
            }
            Move::DoesDuty => {
                let title = host.title.clone().filter(|_| host.job.is_none() && host.session.is_none())?;
                let is_spare = || {
                    self.hosts.iter().filter_map(|other| other.title.as_ref()).any(|other| title.is_spare(&own, other))
                };
                match title.duty(&own, self.published.last())? {
                    Duty::Publish => _ = self.published.insert(title.term),
                    Duty::SetAside => self.hosts[node] = Host::default(),
                    Duty::AskIfSpare if is_spare() => self.hosts[node] = Host::default(),
                    Duty::AskIfSpare | Duty::Copy | Duty::Deliver => return None,
                }
            }
            Move::LosesDisk => {
                self.left.lost_disks = self.left.lost_disks.checked_sub(1)?;
                *host = Host::default();
            }
            Move::IsRecovered => {
                let title = host.title.as_mut().filter(|title| title.role != Role::Primary && self.left.may_recover)?;
                *title = title.recovered(&own, 0).ok()?;
                self.acknowledged[1] = host.files;
                self.left.may_recover = false;
            }
        }
        Some(())
    }

    fn writers(&self) -> impl Iterator<Item = (&Host, usize)> {
        self.hosts.iter().filter_map(|host| Some((host, host.program?)))
    }
}

fn id(node: usize) -> NodeId {
    NodeId::new(["n1", "n2", "n3"][node])
}
