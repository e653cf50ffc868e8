//! Bugs on purpose: each can be switched on in the production path, to prove that the checkers see it.
//!
//! Only the feature `mutations` makes them reachable; without it `on` is a constant. No build that ships has it.

/// What a [`Mutation`] does wrong; one at a time in a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Mutation {
    /// The step that commits does not look again whether the container is used.
    CommitWithoutRecheck = 1,
    /// A lease ends at its owner as early as at its holder: nothing is left for clocks that differ.
    NoGrace,
    /// A holder counts from the send that was answered, not from the first.
    CountsFromLastSend,
    /// A copy of a Reserve is taken for a new one.
    DuplicateTakesTwoSlots,
    /// A new life of a node uses the epoch of the one before.
    RestartForgetsEpoch,
    /// A new life of a node takes requests that were meant for the one before.
    OldEpochServed,
    /// A run on a lease that is over brings it back.
    RenewsExpired,
    /// A release whose fence is not known ends another lease of its holder.
    ReleaseIgnoresFence,
    /// A veto of an earlier round counts.
    OldRoundVeto,
    /// A veto in time does not count.
    VetoIgnored,
    /// Gossip of an earlier life of a peer replaces that of its present one.
    OldEpochBelieved,
    /// A container on its way out is warm again when a peer speaks of its action.
    RevivedByGossip,
    /// A copy of a Run is taken for a new one.
    RunTwice,
    /// A run whose fence is not known is accepted on another lease of its holder.
    FenceUnchecked,
    /// A container of which a run's connection broke is kept, and that run's slot with it for ever.
    BusyLeaked,
    /// An owner takes a slot back from a lease although a run goes on there.
    BusyTakenBack,
    /// A backlog keeps its containers until it has nothing left, whoever waits.
    StageStarves,
    /// Of nodes with a copy each counts those of the others as the last: all of them may go.
    AllAreSpare,
    /// A claim evicts containers that are in use, rather than wait for the starts that hold the memory.
    EvictsWhatIsInUse,
    /// A container grows whenever its next step fits, so that all may be stalled below their limits.
    GrowsWithoutReserve,
    /// An offer's round commits once the successor is warm, as a drain's does.
    OfferCommits,
    /// An activation is acknowledged while its journal has still to write it.
    PromisedBeforeDisk,
    /// A copy of a request does not wait for the run of the first one: the driver makes it once more.
    JoinedRunsAgain,
    /// A new life of a node does not end what the one before had begun to remove.
    RemovalForgotten,
    /// A witness votes for each claimant.
    WitnessVotesTwice,
    /// A backup acknowledges changes after it has taken their entries over.
    CopyAfterVote,
    /// A primary acts on changes that its backup does not have.
    DispatchBeforeCopy,
    /// A primary that lost the vote also drops entries that never reached the backup.
    LoserDropsUncopied,
    /// A message is accepted although it names another node than its caller's certificate.
    WrongCertificate,
    /// A sealed datagram is accepted a second time.
    DatagramReplayed,
    /// A join token admits more nodes than it was made for.
    TokenUsedTwice,
    /// An ejected node counts as a member.
    EjectedServed,
    /// A new home lends permits before it has heard of those that exist.
    NewHomeLendsAtOnce,
    /// Containers go on serving after their permits have lapsed.
    PermitsNeverLapse,
    /// A node takes a grant for a report that a newer one has replaced.
    OldGrantTaken,
    /// A node keeps the containers beyond a limit after a partition.
    ExcessStays,
    /// An action that needs a majority runs without one.
    MinorityServes,
    /// A node goes on using the permits for calls that it has given back.
    SparePermitsKept,
    /// A home says that a rate is used up without asking for spare permits.
    RefusesWithoutPoll,
    /// A peer counts as reachable as long as its gossip arrives.
    HeartbeatIsEnough,
    /// A node whose link to a peer is broken tries no other route.
    NeverRelays,
    /// A tick runs before the backup knows of it.
    TickBeforeCopy,
    /// After a restart or a takeover, the ticks that had not ended run again.
    InheritedTickFires,
    /// A clock that goes back fires the same ticks again.
    ClockRepeatsTicks,
    /// Ticks that came too late are not shown.
    MissInSilence,
    /// A container that has only streams counts as unused.
    PausedUnderStream,
    /// The slot of a stream counts as free.
    StreamLosesSlot,
    /// A container that retires or gives way waits for its streams.
    StreamOutlastsGrace,
    /// An owner does not notice that the origin of a quiet stream has hung up.
    HangUpUnnoticed,
    /// An owner keeps the connection of an origin that answers no ping.
    SilentOriginKept,
    /// A body that breaks off ends like a whole one.
    BrokenBodyEnds,
    /// All streams from an owner share the window of one.
    StreamsShareWindow,
    /// A container that fails its checks counts as ready.
    BrokenServerUnnoticed,
    /// An unready container is never removed.
    UnreadyStays,
    /// Journaled work is sent to an owner without asking whether that still answers.
    OwnerUnasked,
    /// A switch starts its trial if gossip shows no old container, without asking the home.
    SwitchWithoutPermit,
    /// A node starts a service on a volume that it has given away.
    GiverStillStarts,
    /// An heir takes a volume of which it has no copy.
    TakesEmptyFolder,
    /// A volume is given away without the writes since its last copy.
    GivesStaleCopy,
    /// A start makes the folder of a volume that its node has lost.
    MakesMissingFolder,
    /// A container that has outlived its agent serves on the permit of that one.
    AdoptedOnOldPermit,
    /// A voter votes for a takeover while its promise to the primary still runs.
    VotesDuringPromise,
    /// A primary that regains its tenure overlooks the takeovers that its voters tell of.
    TakeoverUnheard,
    /// A voter that has restarted forgets that a member relies on its farewell.
    FarewellForgotten,
    /// A service's answer leaves the node although its copy is sealed.
    AnswersUnderSeal,
    /// A copy is sealed although the service has answered since it began.
    SealsChangedFiles,
    /// A holder takes a seal that was meant for its last epoch.
    OldSealOutlastsRestart,
    /// A holder takes a volume on a seal that its primary has voided.
    VoidSealCounts,
    /// A node that has booted, or was cut off, serves its volumes before it has asked where their services are.
    RestoredDiskTrusted,
    /// A keeper lets its single service run for good.
    KeeperLeaseNeverEnds,
}

impl Mutation {
    /// Those in this crate, which the model, the mesh and the rules see (`crates/sim/tests/gate.rs`).
    pub const CORE: [Mutation; 18] = [
        Mutation::CommitWithoutRecheck,
        Mutation::NoGrace,
        Mutation::CountsFromLastSend,
        Mutation::DuplicateTakesTwoSlots,
        Mutation::RestartForgetsEpoch,
        Mutation::OldEpochServed,
        Mutation::RenewsExpired,
        Mutation::ReleaseIgnoresFence,
        Mutation::OldRoundVeto,
        Mutation::VetoIgnored,
        Mutation::OldEpochBelieved,
        Mutation::RevivedByGossip,
        Mutation::RunTwice,
        Mutation::FenceUnchecked,
        Mutation::BusyLeaked,
        Mutation::BusyTakenBack,
        Mutation::StageStarves,
        Mutation::AllAreSpare,
    ];

    /// Those in a full pool, which the checkers of growth and of settling see.
    pub const MEMORY: [Mutation; 2] = [Mutation::GrowsWithoutReserve, Mutation::EvictsWhatIsInUse];

    /// Those in [`crate::replication`], which its model sees.
    pub const REPLICATION: [Mutation; 4] = [
        Mutation::WitnessVotesTwice,
        Mutation::CopyAfterVote,
        Mutation::DispatchBeforeCopy,
        Mutation::LoserDropsUncopied,
    ];

    /// Those in [`crate::schedule`], which its model sees.
    pub const SCHEDULE: [Mutation; 4] =
        [Mutation::TickBeforeCopy, Mutation::InheritedTickFires, Mutation::ClockRepeatsTicks, Mutation::MissInSilence];

    /// Those in [`crate::volume`], which its model sees.
    pub const VOLUME: [Mutation; 3] =
        [Mutation::GiverStillStarts, Mutation::TakesEmptyFolder, Mutation::GivesStaleCopy];

    /// Those in [`crate::tenure`] and in the seals of volumes, which the model of a failover sees.
    pub const FAILOVER: [Mutation; 8] = [
        Mutation::VotesDuringPromise,
        Mutation::TakeoverUnheard,
        Mutation::FarewellForgotten,
        Mutation::AnswersUnderSeal,
        Mutation::SealsChangedFiles,
        Mutation::OldSealOutlastsRestart,
        Mutation::VoidSealCounts,
        Mutation::RestoredDiskTrusted,
    ];

    /// Those in the leases of keepers, which a chaos run sees.
    pub const KEEPER: [Mutation; 1] = [Mutation::KeeperLeaseNeverEnds];

    /// Those in the mount of a volume, which the simulator sees.
    pub const MOUNT: [Mutation; 1] = [Mutation::MakesMissingFolder];

    /// Those in limits, which their model and simulations see.
    pub const QUOTA: [Mutation; 7] = [
        Mutation::NewHomeLendsAtOnce,
        Mutation::PermitsNeverLapse,
        Mutation::OldGrantTaken,
        Mutation::ExcessStays,
        Mutation::MinorityServes,
        Mutation::SparePermitsKept,
        Mutation::RefusesWithoutPoll,
    ];

    /// Those in [`crate::fitness`], which the simulator sees (`crates/sim/tests/planted.rs`).
    pub const FITNESS: [Mutation; 2] = [Mutation::HeartbeatIsEnough, Mutation::NeverRelays];

    /// Those in the healing of services, which the simulator sees too.
    pub const HEALING: [Mutation; 2] = [Mutation::BrokenServerUnnoticed, Mutation::UnreadyStays];

    /// Those in this crate's streams, which the model and the mesh see.
    pub const STREAMS: [Mutation; 3] =
        [Mutation::PausedUnderStream, Mutation::StreamLosesSlot, Mutation::StreamOutlastsGrace];

    /// Those in offers, which the model and the mesh see.
    pub const OFFERS: [Mutation; 1] = [Mutation::OfferCommits];

    /// Those on the path of a request to a service, which the simulator sees (`crates/sim/tests/planted.rs`).
    pub const PROXY: [Mutation; 4] =
        [Mutation::HangUpUnnoticed, Mutation::SilentOriginKept, Mutation::BrokenBodyEnds, Mutation::StreamsShareWindow];

    /// Those in the driver, which real nodes have to show (`crates/node/tests/gate`).
    pub const DRIVER: [Mutation; 3] =
        [Mutation::PromisedBeforeDisk, Mutation::JoinedRunsAgain, Mutation::RemovalForgotten];

    /// Those in the dispatch of journaled work, which show when an owner goes silent.
    pub const DISPATCH: [Mutation; 1] = [Mutation::OwnerUnasked];

    /// Those in the adoption of containers, which the scenario `restarts` shows.
    pub const ADOPTION: [Mutation; 1] = [Mutation::AdoptedOnOldPermit];

    /// Those in deployments, which the seeds of the simulator show.
    pub const DEPLOYMENT: [Mutation; 1] = [Mutation::SwitchWithoutPermit];
}

#[cfg(feature = "mutations")]
mod switch {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::Mutation;

    static ON: AtomicU8 = AtomicU8::new(0);

    /// Switches a bug on for all nodes of this process, or all off.
    pub fn set(mutation: Option<Mutation>) {
        ON.store(mutation.map_or(0, |m| m as u8), Ordering::SeqCst);
    }

    /// Switches on the bug of that name.
    pub fn plant(name: &str) -> Result<(), String> {
        let all = [
            &Mutation::CORE[..],
            &Mutation::MEMORY,
            &Mutation::REPLICATION,
            &Mutation::SCHEDULE,
            &Mutation::VOLUME,
            &Mutation::FAILOVER,
            &Mutation::KEEPER,
            &Mutation::MOUNT,
            &Mutation::QUOTA,
            &Mutation::FITNESS,
            &Mutation::HEALING,
            &Mutation::STREAMS,
            &Mutation::OFFERS,
            &Mutation::PROXY,
            &Mutation::DRIVER,
            &Mutation::DISPATCH,
            &Mutation::ADOPTION,
            &Mutation::DEPLOYMENT,
        ]
        .concat();
        let known = all.iter().find(|mutation| format!("{mutation:?}") == name);
        known
            .map(|mutation| set(Some(*mutation)))
            .ok_or_else(|| format!("no bug is called `{name}`: there are {all:?}"))
    }

    pub(crate) fn is_any_on() -> bool {
        ON.load(Ordering::Relaxed) != 0
    }

    /// Whether the bug is there.
    pub fn on(mutation: Mutation) -> bool {
        ON.load(Ordering::Relaxed) == mutation as u8
    }
}

#[cfg(feature = "mutations")]
pub(crate) use switch::is_any_on;
#[cfg(feature = "mutations")]
pub use switch::{on, plant, set};

/// Whether the bug is there: never, in this build.
#[cfg(not(feature = "mutations"))]
pub const fn on(_: Mutation) -> bool {
    false
}

#[cfg(not(feature = "mutations"))]
pub(crate) const fn is_any_on() -> bool {
    false
}
