//! A seeded model of a failover: one volume on three to five nodes, with time. The core's `Tenure`, `Seal`, `Standby` and `Title`
//! make all decisions.
//!
//! Links break in either direction, and messages are lost, late or repeated. Agents crash, stop with a farewell, or are stopped by
//! a signal while their program runs on. Copies go to other holders, the volume moves, and old folders are deleted. A host boots
//! from an old snapshot of its disk. What a node takes for live follows its links late, or not at all.

use std::collections::{BTreeMap, BTreeSet};

use embermesh_core::tenure::{Ballot, Ledger, Promise, Renewal, Stamp, Status, Takeover, Tenure, Timing};
use embermesh_core::time::MS;
use embermesh_core::volume::seal::{Kind, Mark, Nomination, Seal, Standby};
use embermesh_core::volume::{Duty, Replica, Role, Term, Title};
use embermesh_core::{Config, Epoch, Micros, NodeId, Time};
use embermesh_host::rng::Rng;

const STEP_US: Micros = 250 * MS;
const STEPS: u64 = 1_600;
/// A call that has no answer after so many steps has timed out.
const CALL_STEPS: u64 = 10;

#[derive(Debug, Default)]
pub struct Report {
    pub failovers: u64,
    pub acknowledged: u64,
    /// The broken invariant, and the seed that breaks it.
    pub violation: Option<(&'static str, u64)>,
}

type Files = BTreeSet<u64>;

struct World {
    now: Time,
    timing: Timing,
    hosts: Vec<Host>,
    /// From the first node to the second.
    cut: BTreeSet<(usize, usize)>,
    in_flight: Vec<Envelope>,
    acknowledged: Files,
    failovers: u64,
    /// The one of the last copy. It may arrive again at any time.
    nomination: Option<Envelope>,
    odds: Odds,
    rng: Rng,
}

/// Each happens at one of so many chances. A seed draws them, since some bugs need a slow world and others a restless one.
struct Odds {
    write: usize,
    copy: usize,
    new_holder: usize,
    gift: usize,
    healing: usize,
}

#[derive(Clone)]
struct Disk {
    title: Option<Title>,
    files: Files,
    ledger: Ledger,
    /// The term that the service names.
    published: Term,
}

/// What outlasts an agent.
struct Host {
    disk: Disk,
    snapshot: Option<Disk>,
    epoch: u64,
    /// The keeper lets the program run until then.
    runs_until: Time,
    agent: Option<Agent>,
}

struct Agent {
    tenure: Tenure,
    is_stopped: bool,
    /// Since when it has taken each of these for silent.
    silent: BTreeMap<usize, Time>,
    /// The term of its tenure, and since when it has had that.
    held: Option<(u64, Time)>,
    absent: BTreeSet<NodeId>,
    seal: Seal,
    /// The writes whose answers wait at the gate.
    answers: Vec<u64>,
    copy: Option<(Mark, Files)>,
    heir: Option<(Term, Standby)>,
    election: Option<(Nomination, BTreeMap<usize, Ballot>)>,
}

#[derive(Clone)]
struct Envelope {
    from: usize,
    to: usize,
    /// An answer reaches only the epoch that has asked.
    for_epoch: Option<u64>,
    from_epoch: u64,
    asked_at: Time,
    message: Message,
}

#[derive(Clone)]
enum Message {
    Renewal(Renewal),
    Promise(Renewal, Promise),
    Nomination(Term, Nomination),
    Heard(Nomination),
    Takeover(Nomination, Takeover),
    Ballot(Nomination, Ballot),
}

pub fn check(seeds: std::ops::Range<u64>) -> Report {
    let mut report = Report::default();
    for seed in seeds {
        let mut world = World::new(seed);
        let broken = (0..STEPS).find_map(|_| world.step().err());
        report.failovers += world.failovers;
        report.acknowledged += world.acknowledged.len() as u64;
        if let Some(invariant) = broken {
            report.violation = Some((invariant, seed));
            break;
        }
    }
    report
}

impl World {
    fn new(seed: u64) -> Self {
        let first = Title::of_new_volume(&id(0));
        let host = |node| {
            let (files, ledger, snapshot, epoch, runs_until, agent) = Default::default();
            let disk = Disk { title: (node == 0).then(|| first.clone()), files, ledger, published: first.term.clone() };
            Host { disk, snapshot, epoch, runs_until, agent }
        };
        let hosts = Vec::from_iter((0..[3, 3, 3, 4, 5][seed as usize % 5]).map(host));
        let mut rng = Rng::new(seed);
        let [write, copy, new_holder, gift, healing] =
            [[24, 200], [3, 30], [3, 12], [4, 40], [1, 4]].map(|either: [usize; 2]| either[rng.below(2)]);
        let mut world = Self {
            now: Time::default() + STEP_US,
            timing: Timing::of(&Config::default()),
            hosts,
            cut: BTreeSet::new(),
            in_flight: Vec::new(),
            acknowledged: Files::new(),
            failovers: 0,
            nomination: None,
            odds: Odds { write, copy, new_holder, gift, healing },
            rng,
        };
        (0..world.hosts.len()).for_each(|node| world.boot(node));
        world
    }

    fn step(&mut self) -> Result<(), &'static str> {
        self.now = self.now + STEP_US;
        self.injure();
        for node in 0..self.hosts.len() {
            if self.is_active(node) {
                self.tend(node);
                self.keep_tenure(node);
                self.serve(node);
                self.stand_by(node);
                self.check_absences(node)?;
            }
        }
        for _ in 0..2 {
            for envelope in std::mem::take(&mut self.in_flight) {
                self.carry(envelope);
            }
        }
        let running = Vec::from_iter(self.hosts.iter().filter(|host| self.now < host.runs_until));
        match running[..] {
            [_, _, ..] => Err("V1_one_writer"),
            [host] if !host.disk.files.is_superset(&self.acknowledged) => Err("V2_no_acknowledged_write_lost"),
            _ => Ok(()),
        }
    }

    fn injure(&mut self) {
        let primary = self.hosts.iter().position(|host| self.now < host.runs_until).filter(|_| self.rng.below(2) == 0);
        let node = primary.unwrap_or_else(|| self.any_node());
        let other = self.any_node();
        let links = (0..self.hosts.len()).flat_map(|peer| [(node, peer), (peer, node)]);
        match self.rng.below(500) {
            0..3 => self.cut.extend(links),
            3..6 => self.cut.extend([(node, other), (other, node)]),
            6..8 => self.cut.extend([(node, other)]),
            8..14 if self.rng.below(self.odds.healing) == 0 => self.cut.clear(),
            14..17 => self.end_agent(node),
            17..20 if self.is_active(node) => self.say_farewell(node),
            20..22 => self.hosts[node].agent.iter_mut().for_each(|agent| agent.is_stopped = true),
            22..25 => {
                self.end_agent(node);
                self.boot(node);
            }
            25..50 => match &mut self.hosts[node].agent {
                Some(agent) => agent.is_stopped = false,
                None => self.boot(node),
            },
            50..55 if self.is_active(node) && self.hosts[node].snapshot.is_none() => {
                self.hosts[node].snapshot = Some(self.hosts[node].disk.clone());
            }
            55..80 if self.may_restore(node) => {
                self.end_agent(node);
                let host = &mut self.hosts[node];
                host.disk = host.snapshot.take().unwrap_or(host.disk.clone());
                self.cut.extend(links.filter(|(from, to)| [*from, *to].contains(&other)));
                self.boot(node);
            }
            80..130 => self.in_flight.extend(self.nomination.clone().map(|it| Envelope { asked_at: self.now, ..it })),
            _ => {}
        }
    }

    /// A restored disk has lost votes and writes. So no node may rest on those: the mesh has settled, and the snapshot is of a
    /// time before the present primary's.
    fn may_restore(&self, node: usize) -> bool {
        let Host { disk, snapshot, .. } = &self.hosts[node];
        let has_settled = |(peer, Host { disk: theirs, .. }): (usize, &Host)| {
            let is_in_force = |title: &Title| (title.role == Role::Primary) == (peer == number(&disk.published.node));
            self.is_active(peer)
                && theirs.published == disk.published
                && theirs.title.as_ref().is_none_or(|title| title.term <= disk.published && is_in_force(title))
                && theirs.ledger.bonds.is_empty()
                && theirs.ledger.votes.values().all(BTreeMap::is_empty)
        };
        disk.published.node != id(node)
            && snapshot.as_ref().is_some_and(|it| it.title.as_ref().is_none_or(|title| title.term < disk.published))
            && self.hosts.iter().enumerate().all(has_settled)
    }

    fn boot(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        host.epoch += 1;
        let mut tenure = Tenure::new(id(node), Epoch(host.epoch), self.timing, host.disk.ledger.clone(), self.now);
        if host.disk.title.as_ref().is_some_and(|title| title.role == Role::Primary) {
            tenure.doubt_disk();
        }
        let (is_stopped, silent, held, absent, seal, answers, copy, heir, election) = Default::default();
        host.agent = Some(Agent { tenure, is_stopped, silent, held, absent, seal, answers, copy, heir, election });
        self.save(node);
        self.tick(node);
    }

    /// Its keeper pauses the program at once.
    fn end_agent(&mut self, node: usize) {
        self.hosts[node].agent = None;
        self.hosts[node].runs_until = Time::default();
    }

    fn say_farewell(&mut self, node: usize) {
        let now = self.now;
        let restarts = self.rng.below(2) == 0;
        let farewell = self.agent(node).tenure.leave(restarts);
        for peer in Vec::from_iter(self.agent(node).tenure.ledger().bonds.iter().map(number)) {
            if self.reaches(node, peer)
                && !self.agent(peer).tenure.on_farewell(now, &farewell)
                && self.reaches(peer, node)
            {
                self.agent(node).tenure.on_dismissal(&id(peer));
            }
        }
        self.save(node);
        self.end_agent(node);
    }

    fn tick(&mut self, node: usize) {
        let now = self.now;
        for peer in 0..self.hosts.len() {
            let is_heard = self.reaches(peer, node);
            let notices = self.rng.below(3) == 0;
            let silent = &mut self.agent(node).silent;
            match is_heard {
                // Gossip takes longer than any call to change its mind twice.
                true if notices => {
                    _ = silent.extract_if(peer..=peer, |_, since| now.since(*since) > CALL_STEPS * STEP_US).count()
                }
                false if notices && peer != node => _ = silent.entry(peer).or_insert(now),
                _ => {}
            }
        }
        let nodes = self.hosts.len();
        let agent = self.agent(node);
        let peers = (0..nodes).filter(|peer| *peer != node).map(|peer| (id(peer), !agent.silent.contains_key(&peer)));
        let peers = peers.collect();
        agent.tenure.tick(now, peers, true);
    }

    /// Gossip of the service is slow, and so are the duties of a folder.
    fn tend(&mut self, node: usize) {
        let peer = self.any_node();
        if self.rng.below(20) == 0 && self.reaches(peer, node) {
            self.look_up(node, peer);
        }
        if self.rng.below(4) > 0 {
            return;
        }
        if let Some(term) = self.agent(node).tenure.doubted_term() {
            let answers = |peer: &usize| self.reaches(node, *peer) && self.reaches(*peer, node);
            let peers = Vec::from_iter((0..self.hosts.len()).filter(answers));
            peers.iter().for_each(|peer| self.look_up(node, *peer));
            if self.agent(node).tenure.has_heard_enough(&Vec::from_iter(peers.into_iter().map(id))) {
                self.agent(node).tenure.end_doubt(term);
            }
        }
        let Disk { title: Some(title), published, .. } = self.hosts[node].disk.clone() else { return };
        let at_primary = &self.hosts[number(&published.node)].disk.title;
        match title.duty(&id(node), Some(&published)) {
            Some(Duty::Publish) => self.hosts[node].disk.published = title.term,
            Some(Duty::SetAside) => self.drop_folder(node),
            Some(Duty::AskIfSpare) if at_primary.as_ref().is_some_and(|it| title.is_spare(&id(node), it)) => {
                self.drop_folder(node);
            }
            _ => {}
        }
    }

    fn look_up(&mut self, node: usize, peer: usize) {
        let theirs = self.hosts[peer].disk.published.clone();
        let own = &mut self.hosts[node].disk.published;
        *own = theirs.max(own.clone());
    }

    fn drop_folder(&mut self, node: usize) {
        let agent = self.agent(node);
        (agent.seal, agent.answers, agent.copy, agent.heir) = Default::default();
        self.hosts[node].disk.title = None;
        self.hosts[node].runs_until = Time::default();
    }

    fn keep_tenure(&mut self, node: usize) {
        if self.rng.below(3) == 0 {
            self.tick(node);
            let renewal = self.agent(node).tenure.renewal(0);
            for voter in Vec::from_iter(self.agent(node).tenure.voters().map(number)) {
                self.ask(node, voter, Message::Renewal(renewal.clone()));
            }
        }
        let contests = Vec::from_iter(self.agent(node).tenure.contests().map(|(heir, at)| (number(heir), at)));
        for (heir, stamp) in contests {
            self.reclaim(node, heir, stamp);
        }
        let host = &mut self.hosts[node];
        let Some(agent) = &host.agent else { return };
        let is_certain = |title: &Title| {
            title.may_start(&id(node), &host.disk.published)
                && title.copy.as_ref().is_none_or(|it| !agent.tenure.is_contested_by(&it.node))
        };
        host.runs_until =
            agent.tenure.valid_until().filter(|_| host.disk.title.as_ref().is_some_and(is_certain)).unwrap_or_default();
    }

    fn reclaim(&mut self, node: usize, heir: usize, stamp: Stamp) {
        if !self.reaches(node, heir) || !self.reaches(heir, node) {
            return;
        }
        let is_held = |title: &Title| title.role == Role::Primary && holder_of(title) == Some(heir);
        if let Some(title) = self.hosts[node].disk.title.clone().filter(is_held) {
            let revocation = self.nomination(node, heir, Kind::Revoked);
            if self.hear(heir, &title.term, revocation) {
                self.agent(node).seal.note_heard(revocation);
            } else if self.hosts[heir].disk.title.as_ref().is_some_and(|theirs| title.is_outdated_by(theirs)) {
                self.drop_folder(node);
            } else {
                return;
            }
        }
        self.agent(node).tenure.settle(id(heir), stamp);
    }

    fn serve(&mut self, node: usize) {
        let Disk { title, published, .. } = &self.hosts[node].disk;
        let Some(title) = title.clone().filter(|title| title.duty(&id(node), Some(published)) == Some(Duty::Copy))
        else {
            return;
        };
        if self.now < self.hosts[node].runs_until && self.rng.below(self.odds.write) == 0 {
            let write = self.now.0;
            self.hosts[node].disk.files.insert(write);
            if self.agent(node).seal.note_change() {
                self.agent(node).answers.push(write);
            } else {
                self.acknowledged.insert(write);
            }
        }
        if !self.agent(node).answers.is_empty() && self.withdraw(node, Kind::Open) {
            let answers = std::mem::take(&mut self.agent(node).answers);
            self.acknowledged.extend(answers);
        }
        let files = self.hosts[node].disk.files.clone();
        let is_due = self.rng.below(self.odds.copy) == 0;
        let agent = self.agent(node);
        match agent.copy.take() {
            None if is_due => agent.copy = Some((agent.seal.mark(), files)),
            Some((mark, files)) if is_due => self.commit(node, &title, mark, files),
            unfinished => agent.copy = unfinished,
        }
    }

    /// Returns whether the last nomination no longer counts.
    fn withdraw(&mut self, node: usize, kind: Kind) -> bool {
        let seal = &self.agent(node).seal;
        let is_needless = kind == Kind::Open && (!seal.is_sealed() || seal.is_complete());
        let Some((holder, last)) = seal.nominee().filter(|_| !is_needless).cloned() else { return true };
        let gives_up = self.rng.below(4) == 0;
        let agent = self.agent(node);
        if agent.tenure.is_void(last.stamp) && !agent.tenure.is_contested_by(&holder) {
            agent.seal.note_void(last.stamp);
            return true;
        }
        if gives_up {
            agent.tenure.void(last.stamp);
        }
        let later = Nomination { stamp: agent.tenure.next_stamp(), kind, ..last };
        let term = self.hosts[node].disk.title.as_ref().map(|title| title.term.clone());
        term.inspect(|term| self.ask(node, number(&holder), Message::Nomination(term.clone(), later)));
        false
    }

    /// The model of a volume checks the steps of a copy and of a gift, so each is one step here.
    fn commit(&mut self, node: usize, title: &Title, mark: Mark, files: Files) {
        let holder = holder_of(title);
        let to = holder.filter(|_| self.rng.below(self.odds.new_holder) > 0).unwrap_or_else(|| self.any_node());
        let moves = self.rng.below(self.odds.gift) == 0;
        if to == node || !self.reaches(node, to) || !self.reaches(to, node) {
            return;
        }
        if moves || holder != Some(to) {
            let tenure = &self.agent(node).tenure;
            let is_certain = tenure.valid_until().is_some() && holder.is_none_or(|it| !tenure.is_contested_by(&id(it)));
            if !is_certain || !self.withdraw(node, Kind::Revoked) {
                return;
            }
        }
        let copy = Replica { node: id(to), as_of_ms: self.now.0 };
        let theirs = self.hosts[to].disk.title.clone().unwrap_or(Title::awaiting_copy(title.term.clone()));
        let Ok(theirs) = theirs.received(title.term.clone(), copy.clone()) else { return };
        let ours = title.copied(copy.clone());
        if let Some(given) = ours.given(&id(node), true).filter(|_| moves) {
            self.hosts[to].disk.title =
                given.copy.clone().and_then(|at_giver| theirs.taken(given.term.clone(), at_giver).ok());
            self.hosts[to].disk.files = self.hosts[node].disk.files.clone();
            self.hosts[node].disk.title = Some(given.delivered(&given.term));
            self.hosts[node].runs_until = Time::default();
            let agent = self.agent(node);
            (agent.seal, agent.answers) = Default::default();
            return;
        }
        self.hosts[to].disk.title = Some(theirs);
        self.hosts[to].disk.files = files;
        self.hosts[node].disk.title = Some(ours);
        let open = self.nomination(node, to, Kind::Open);
        let seal = &mut self.agent(node).seal;
        seal.note_copy(mark);
        if let Some(nomination) = seal.nominate(&copy.node, open, copy.as_of_ms) {
            self.ask(node, to, Message::Nomination(title.term.clone(), nomination));
            self.nomination = self.in_flight.last().cloned();
        }
    }

    fn stand_by(&mut self, node: usize) {
        let now = self.now;
        let is_eager = self.rng.below(4) == 0;
        let agent = self.agent(node);
        let Some((term, standby)) = agent.heir.as_mut() else { return };
        if let Some((asked, ballots)) = agent.election.as_ref().filter(|_| is_eager)
            && let Some(votes) = agent.tenure.tally(&Vec::from_iter(ballots.values().copied()))
        {
            let takes = standby.take(*asked, votes, None).then(|| term.clone());
            agent.election = None;
            let title = self.hosts[node]
                .disk
                .title
                .as_ref()
                .zip(takes)
                .and_then(|(it, term)| it.inherited(&id(node), &term).ok());
            if title.is_some() {
                self.hosts[node].disk.title = title;
                self.failovers += 1;
            }
            return;
        }
        let Some(nomination) = standby.nomination().filter(|it| is_eager && it.allows_takeover(0, None)) else {
            return;
        };
        let takeover = Takeover { heir: id(node), primary: term.node.clone(), stamp: nomination.stamp };
        let Some(own) = agent.tenure.on_takeover(now, &takeover) else { return };
        agent.election = Some((nomination, [(node, own)].into()));
        for voter in Vec::from_iter(agent.tenure.voters().map(number)) {
            self.ask(node, voter, Message::Takeover(nomination, takeover.clone()));
        }
        self.save(node);
    }

    /// A single service without a volume starts elsewhere once its node is absent.
    fn check_absences(&mut self, node: usize) -> Result<(), &'static str> {
        let now = self.now;
        let agent = self.agent(node);
        let Status::Held { term, absent } = agent.tenure.status() else { return Ok(()) };
        agent.held = agent.held.filter(|(same, _)| *same == term).or(Some((term, now)));
        let before = std::mem::replace(&mut agent.absent, absent.clone());
        let silent = agent.silent.clone();
        let has_had_no_gap = |peer: usize| {
            let agent = self.hosts[peer].agent.as_ref()?;
            let (term, since) = agent.held?;
            let is_held = matches!(agent.tenure.status(), Status::Held { term: same, .. } if same == term);
            Some(is_held && now < agent.tenure.valid_until()? && since < *silent.get(&peer)?)
        };
        match absent.difference(&before).any(|peer| has_had_no_gap(number(peer)) == Some(true)) {
            true => Err("V3_absent_node_has_lost_its_tenure"),
            false => Ok(()),
        }
    }

    fn carry(&mut self, envelope: Envelope) {
        let Envelope { from, to, for_epoch, from_epoch, asked_at, .. } = envelope;
        // A request may arrive long after its caller has given up.
        let patience_us = CALL_STEPS * STEP_US * if for_epoch.is_some() { 1 } else { 8 };
        if self.now.since(asked_at) > patience_us || for_epoch.is_some_and(|epoch| epoch != self.hosts[to].epoch) {
            return;
        }
        let luck = self.rng.below(20);
        if luck < 2 || self.cut.contains(&(from, to)) || !self.is_active(to) {
            return self.in_flight.extend((luck > 0).then_some(envelope));
        }
        if luck == 2 {
            self.in_flight.push(envelope.clone());
        }
        let now = self.now;
        let agent = self.agent(to);
        let answer = match envelope.message {
            Message::Renewal(renewal) => {
                let is_live = !agent.silent.contains_key(&from);
                agent.tenure.on_renewal(now, &renewal, is_live).map(|promise| Message::Promise(renewal, promise))
            }
            Message::Promise(renewal, promise) => {
                agent.tenure.on_promise(now, &id(from), (&renewal, asked_at), &promise);
                None
            }
            Message::Nomination(term, nomination) => {
                self.hear(to, &term, nomination).then_some(Message::Heard(nomination))
            }
            Message::Heard(Nomination { kind: Kind::Sealed { .. }, .. }) => None,
            Message::Heard(nomination) => {
                agent.seal.note_heard(nomination);
                None
            }
            Message::Takeover(asked, takeover) => {
                agent.tenure.on_takeover(now, &takeover).map(|it| Message::Ballot(asked, it))
            }
            Message::Ballot(asked, ballot) => {
                let election = agent.election.as_mut().filter(|(same, _)| *same == asked);
                election.map(|(_, ballots)| ballots.insert(from, ballot));
                None
            }
        };
        self.save(to);
        let (for_epoch, from_epoch) = (Some(from_epoch), self.hosts[to].epoch);
        self.in_flight.extend(answer.map(|message| Envelope {
            from: to,
            to: from,
            for_epoch,
            from_epoch,
            asked_at,
            message,
        }));
    }

    /// Returns false if the holder has taken the volume, or does not have that copy.
    fn hear(&mut self, holder: usize, term: &Term, nomination: Nomination) -> bool {
        let Host { disk, epoch, .. } = &self.hosts[holder];
        let epoch = Epoch(*epoch);
        if nomination.kind.check_heard(term, disk.title.as_ref(), Some(&disk.published)).is_err() {
            return false;
        }
        let heir = &mut self.agent(holder).heir;
        heir.take_if(|(known, _)| *known < *term);
        let (known, standby) = heir.get_or_insert_with(|| (term.clone(), Standby::default()));
        known == term && standby.on_nomination(nomination, epoch)
    }

    fn nomination(&mut self, node: usize, holder: usize, kind: Kind) -> Nomination {
        let holder_epoch = Epoch(self.hosts[holder].epoch);
        Nomination { stamp: self.agent(node).tenure.next_stamp(), holder_epoch, kind, complete_ms: 0 }
    }

    fn ask(&mut self, from: usize, to: usize, message: Message) {
        let from_epoch = self.hosts[from].epoch;
        self.in_flight.push(Envelope { from, to, for_epoch: None, from_epoch, asked_at: self.now, message });
    }

    fn save(&mut self, node: usize) {
        self.hosts[node].disk.ledger = self.agent(node).tenure.ledger().clone();
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        from != to && self.is_active(from) && self.is_active(to) && !self.cut.contains(&(from, to))
    }

    fn is_active(&self, node: usize) -> bool {
        self.hosts[node].agent.as_ref().is_some_and(|agent| !agent.is_stopped)
    }

    #[expect(clippy::expect_used, reason = "each caller has seen that the agent runs")]
    fn agent(&mut self, node: usize) -> &mut Agent {
        self.hosts[node].agent.as_mut().expect("the agent runs")
    }

    fn any_node(&mut self) -> usize {
        self.rng.below(self.hosts.len())
    }
}

fn holder_of(title: &Title) -> Option<usize> {
    title.copy.as_ref().map(|copy| number(&copy.node))
}

const NAMES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];

fn id(node: usize) -> NodeId {
    NodeId::new(NAMES[node])
}

fn number(node: &NodeId) -> usize {
    NAMES.iter().position(|name| *name == node.as_str()).unwrap_or_default()
}
