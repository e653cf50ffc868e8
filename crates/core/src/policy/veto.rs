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
    fn judge(&self, view: &VetoView) -> Option<Veto>;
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
    /// The reason of a user's policy, or one that this node does not know.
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

/// What a node knows when it hears of an intent. The fields after `removes` are set only for a removal.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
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
    /// The owner needs the memory, so a veto costs another container.
    pub is_urgent: bool,
    /// The intent is to remove the container, and not to pause it.
    pub removes: bool,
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

/// Vetoes for work on the way, and for a last copy of which it knows more than the owner. Recent calls, which the owner has
/// seen too, count only while nobody needs the memory.
#[derive(Debug, Clone, Copy, Default)]
pub struct DemandVeto;

impl VetoPolicy for DemandVeto {
    fn judge(&self, view: &VetoView) -> Option<Veto> {
        let is_cheap_to_undo = !view.removes || view.other_copy_stays || (view.is_urgent && !view.is_slow);
        let (hold_us, reason) = if view.queued > 0 {
            (WORK_HOLD_US, VetoReason::Queue)
        } else if view.leased > 0 {
            (WORK_HOLD_US, VetoReason::Lease)
        } else if is_cheap_to_undo {
            return None;
        } else if let Some((in_us, reason)) = view.expected
            && holding_pays(in_us, view.start_us)
        {
            (in_us + WORK_HOLD_US, reason)
        } else if view.is_journaled {
            (WORK_HOLD_US, VetoReason::Journal)
        } else if view.own_copy_goes && view.is_slow && !view.last_copy {
            (WORK_HOLD_US, VetoReason::LastCopy)
        } else if view.is_urgent {
            return None;
        } else {
            (hold_for_recent_calls(view)?, VetoReason::RecentCalls)
        };
        Some(Veto { hold_us: hold_us.min(view.max_hold_us), reason })
    }
}

/// Holds if the next call is expected within `max_hold_us` and within a thousand starts.
fn hold_for_recent_calls(view: &VetoView) -> Option<Micros> {
    if view.own_free > 0 {
        return None;
    }
    let (gap, since_last) = view.gap?;
    let expected_soon =
        gap <= view.max_hold_us && since_last <= gap.saturating_mul(MOST_SILENT_GAPS).max(LEAST_SILENCE_US);
    let pays = holding_pays(gap, view.start_us);
    (expected_soon && pays).then(|| gap.saturating_mul(GAPS_HELD).max(LEAST_HOLD_US))
}

pub(crate) fn holding_pays(hold_us: Micros, start_us: Micros) -> bool {
    start_us.saturating_mul(STARTS_HELD) >= hold_us
}

/// Never objects. It shows what vetoes are worth.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoVeto;

impl VetoPolicy for NoVeto {
    fn judge(&self, _: &VetoView) -> Option<Veto> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The removal of an idle last copy.
    fn idle() -> VetoView {
        VetoView { start_us: 300 * MS, last_copy: true, max_hold_us: 30_000 * MS, removes: true, ..VetoView::default() }
    }

    fn hold_us(view: &VetoView) -> Option<Micros> {
        DemandVeto.judge(view).map(|veto| veto.hold_us)
    }

    #[test]
    fn queued_work_vetoes_and_its_absence_does_not() {
        assert!(hold_us(&VetoView { queued: 1, ..idle() }).is_some());
        assert_eq!(hold_us(&idle()), None);
    }

    #[test]
    fn a_forecast_vetoes_while_it_holds_and_pays() {
        let steady = VetoView { gap: Some((200 * MS, 100 * MS)), ..idle() };
        assert_eq!(hold_us(&steady), Some(500 * MS));
        let ended = VetoView { gap: Some((200 * MS, 5_000 * MS)), ..idle() };
        assert_eq!(hold_us(&ended), None);
        let own = VetoView { own_free: 1, ..steady };
        assert_eq!(hold_us(&own), None);
        let cheap_start = VetoView { start_us: MS / 10, ..steady };
        assert_eq!(hold_us(&cheap_start), None);
        let short_holds = VetoView { max_hold_us: 300 * MS, ..steady };
        assert_eq!(hold_us(&short_holds), Some(300 * MS));
    }
}
