//! Whether this node vetoes an owner's intent.

use std::fmt::Debug;

use crate::time::{MS, Micros};

/// How long a veto for work on the way holds.
const WORK_HOLD_US: Micros = 10_000 * MS;
/// Memory that nobody needs is held for so many times as long as the start that this saves.
pub(crate) const STARTS_HELD: u64 = 1_000;
/// Another call is expected until none has come for this many mean gaps between calls.
pub(crate) const MOST_SILENT_GAPS: u64 = 4;
/// Another call is expected for at least this long after the last one.
const LEAST_SILENCE_US: Micros = 100 * MS;
/// A veto for recent calls holds for this many mean gaps between them.
const GAPS_HELD: u64 = 2;
/// The shortest hold of a veto for recent calls.
const LEAST_HOLD_US: Micros = 500 * MS;

/// Whether this node objects to an owner's intent, and for how long it needs the container.
pub trait VetoPolicy: Debug + Send + Sync {
    fn hold(&self, view: &VetoView) -> Option<Micros>;

    /// The method that the node calls. A policy implements it to see more than the view, or to name its reasons.
    fn judge(&self, view: &VetoView, _: &Foresight) -> Option<Veto> {
        self.hold(view).map(|hold_us| Veto { hold_us, reason: VetoReason::Policy })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Veto {
    pub hold_us: Micros,
    pub reason: VetoReason,
}

/// What a peer knows that makes it veto.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum VetoReason {
    Queue,
    Lease,
    Journal,
    Tick,
    Retry,
    Sequence,
    /// The peer's own copy is about to go as well.
    LastCopy,
    Successor,
    RecentCalls,
    Operator,
    /// A user's policy or an older node has named no reason.
    Policy,
    /// The container's own program holds a connection to `$EMBERMESH_BUSY`.
    Busy,
    /// It uses the processor without a request.
    Working,
}

impl VetoReason {
    pub const ALL: [Self; 13] = [
        Self::Queue,
        Self::Lease,
        Self::Journal,
        Self::Tick,
        Self::Retry,
        Self::Sequence,
        Self::LastCopy,
        Self::Successor,
        Self::RecentCalls,
        Self::Operator,
        Self::Policy,
        Self::Busy,
        Self::Working,
    ];

    /// Its name on the wire, in events and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Lease => "lease",
            Self::Journal => "journal",
            Self::Tick => "tick",
            Self::Retry => "retry",
            Self::Sequence => "sequence",
            Self::LastCopy => "last_copy",
            Self::Successor => "successor",
            Self::RecentCalls => "recent_calls",
            Self::Operator => "operator",
            Self::Policy => "policy",
            Self::Busy => "busy",
            Self::Working => "working",
        }
    }

    pub fn named(name: &str) -> Self {
        Self::ALL.into_iter().find(|reason| reason.name() == name).unwrap_or(Self::Policy)
    }
}

/// What an intent puts at stake, and what this node knows beyond its owner. A pause or a sleep has only `is_urgent`.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Foresight {
    pub removes: bool,
    /// The owner needs the memory, so a veto costs another container.
    pub is_urgent: bool,
    /// A start takes a second or more.
    pub is_slow: bool,
    pub other_copy_stays: bool,
    /// This node's copy is going, or went too lately for the owner to know.
    pub own_copy_goes: bool,
    /// The journal has a call that is not queued yet.
    pub is_journaled: bool,
    /// The time until the next tick, retry or step of a sequence, and which it is.
    pub expected: Option<(Micros, VetoReason)>,
}

/// What a node knows when it hears of an intent.
#[derive(Debug, Clone, Copy)]
pub struct VetoView {
    /// Own activations that wait for this action.
    pub queued: u32,
    /// Runs and idle slots that this node has by a lease on that very container.
    pub leased: u32,
    /// Free slots in own warm containers of the action.
    pub own_free: u32,
    /// Mean time between arrivals here, and since the last one. For a scheduled call: the time until it, and 0.
    pub gap: Option<(Micros, Micros)>,
    /// What a start would cost instead.
    pub start_us: Micros,
    /// Whether the owner says that no other warm copy is known.
    pub last_copy: bool,
    pub max_hold_us: Micros,
}

/// Vetoes for work on the way, and for a last copy of which it knows more than the owner. Recent calls, which the owner has
/// seen too, count only while nobody needs the memory.
#[derive(Debug, Clone, Copy, Default)]
pub struct DemandVeto;

impl VetoPolicy for DemandVeto {
    fn judge(&self, view: &VetoView, knows: &Foresight) -> Option<Veto> {
        let is_cheap_to_undo = !knows.removes || knows.other_copy_stays || (knows.is_urgent && !knows.is_slow);
        let (hold_us, reason) = if view.queued > 0 {
            (WORK_HOLD_US, VetoReason::Queue)
        } else if view.leased > 0 {
            (WORK_HOLD_US, VetoReason::Lease)
        } else if is_cheap_to_undo {
            return None;
        } else if let Some((in_us, reason)) = knows.expected
            && holding_pays(in_us, view.start_us)
        {
            (in_us + WORK_HOLD_US, reason)
        } else if knows.is_journaled {
            (WORK_HOLD_US, VetoReason::Journal)
        } else if knows.own_copy_goes && knows.is_slow && !view.last_copy {
            (WORK_HOLD_US, VetoReason::LastCopy)
        } else if knows.is_urgent {
            return None;
        } else {
            (self.hold(view)?, VetoReason::RecentCalls)
        };
        Some(Veto { hold_us: hold_us.min(view.max_hold_us), reason })
    }

    /// Holds for work on the way, or if the next call is expected within `max_hold` and within a thousand starts.
    fn hold(&self, view: &VetoView) -> Option<Micros> {
        if view.queued > 0 || view.leased > 0 {
            return Some(view.max_hold_us.min(WORK_HOLD_US));
        }
        if view.own_free > 0 {
            return None;
        }
        let (gap, since_last) = view.gap?;
        let expected_soon =
            gap <= view.max_hold_us && since_last <= gap.saturating_mul(MOST_SILENT_GAPS).max(LEAST_SILENCE_US);
        let pays = holding_pays(gap, view.start_us);
        (expected_soon && pays).then(|| gap.saturating_mul(GAPS_HELD).max(LEAST_HOLD_US).min(view.max_hold_us))
    }
}

pub(crate) fn holding_pays(hold_us: Micros, start_us: Micros) -> bool {
    start_us.saturating_mul(STARTS_HELD) >= hold_us
}

/// Never objects. It shows what vetoes are worth.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoVeto;

impl VetoPolicy for NoVeto {
    fn hold(&self, _: &VetoView) -> Option<Micros> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: VetoView = VetoView {
        queued: 0,
        leased: 0,
        own_free: 0,
        gap: None,
        start_us: 300 * MS,
        last_copy: true,
        max_hold_us: 30_000 * MS,
    };

    #[test]
    fn queued_work_vetoes_and_its_absence_does_not() {
        assert!(DemandVeto.hold(&VetoView { queued: 1, ..IDLE }).is_some());
        assert_eq!(DemandVeto.hold(&IDLE), None);
    }

    #[test]
    fn a_forecast_vetoes_while_it_holds_and_pays() {
        let steady = VetoView { gap: Some((200 * MS, 100 * MS)), ..IDLE };
        assert_eq!(DemandVeto.hold(&steady), Some(500 * MS));
        let ended = VetoView { gap: Some((200 * MS, 5_000 * MS)), ..IDLE };
        assert_eq!(DemandVeto.hold(&ended), None);
        let own = VetoView { own_free: 1, ..steady };
        assert_eq!(DemandVeto.hold(&own), None);
        let cheap_start = VetoView { start_us: MS / 10, ..steady };
        assert_eq!(DemandVeto.hold(&cheap_start), None);
        let short_holds = VetoView { max_hold_us: 300 * MS, ..steady };
        assert_eq!(DemandVeto.hold(&short_holds), Some(300 * MS));
    }
}
