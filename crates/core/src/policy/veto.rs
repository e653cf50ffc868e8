//! Whether this node vetoes an owner's intent.

use std::fmt::Debug;

use crate::time::{MS, Micros};

/// Whether this node objects to an owner's intent, and for how long it needs the container.
pub trait VetoPolicy: Debug + Send + Sync {
    fn hold(&self, view: &VetoView) -> Option<Micros>;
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

/// Vetoes for work on the way, or when the forecast arrivals of this node pay for the memory: the next one is
/// expected within `max_hold`, and starts would otherwise cost at least a thousandth of the time between arrivals.
#[derive(Debug, Clone, Copy, Default)]
pub struct DemandVeto;

impl VetoPolicy for DemandVeto {
    fn hold(&self, view: &VetoView) -> Option<Micros> {
        if view.queued > 0 || view.leased > 0 {
            return Some(view.max_hold_us.min(10_000 * MS));
        }
        if view.own_free > 0 {
            return None;
        }
        let (gap, since_last) = view.gap?;
        let expected_soon = gap <= view.max_hold_us && since_last <= gap.saturating_mul(4).max(100 * MS);
        let pays = holding_pays(gap, view.start_us);
        (expected_soon && pays).then(|| gap.saturating_mul(2).max(500 * MS).min(view.max_hold_us))
    }
}

pub(crate) fn holding_pays(hold_us: Micros, start_us: Micros) -> bool {
    start_us.saturating_mul(1000) >= hold_us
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
