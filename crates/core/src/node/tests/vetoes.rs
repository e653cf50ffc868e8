//! A peer vetoes for what it knows beyond the owner, and says what that is.

use super::*;
use crate::output::{IntentKind, IntentNotice};

fn reasons(out: &[Output]) -> Vec<VetoReason> {
    pick!(out, Output::SendVeto { reason, .. } => *reason).collect()
}

/// `n2` needs the memory of its container.
fn intent(kind: IntentKind, round: u32, last_copy: bool) -> Input {
    let (container, hash) = (ContainerId { owner: NodeId::new("n2"), ..own(9) }, spec(1).action_hash());
    Input::IntentReceived {
        notice: IntentNotice { container, hash, round, kind, urgent: true, window_us: 100 * MS, last_copy },
    }
}

#[test]
fn a_coming_tick_retry_or_step_vetoes_the_eviction_of_a_slow_container_but_no_pause_and_no_quick_one() {
    let expected = |reason| (reason, Input::CallExpected { spec: spec(1), in_us: 10 * SECOND, reason });
    let step = Input::StepExpected { after: ActionId::new("ns", "first"), next: spec(1) };
    for (reason, news) in [expected(VetoReason::Tick), expected(VetoReason::Retry), (VetoReason::Sequence, step)] {
        let (mut rig, spec) = Rig::new().beside(spec(1), FREE);
        rig.step(news.clone());
        assert_eq!(reasons(&rig.step(intent(IntentKind::Remove, 1, true))), []);
        rig.hear_price(&spec);
        rig.step(news);
        assert_eq!(reasons(&rig.step(intent(IntentKind::Pause, 2, true))), []);
        assert_eq!(reasons(&rig.step(intent(IntentKind::Remove, 3, true))), [reason]);
    }
}

#[test]
fn a_call_in_the_journal_vetoes_the_eviction_of_a_slow_container() {
    let (mut rig, spec, _) = Rig::new().with_lease(spec(1));
    rig.hear_price(&spec);
    rig.step(Input::BodyKept { activation: ActivationId(9), action: spec.action.clone(), bytes: 2 });
    assert_eq!(reasons(&rig.step(intent(IntentKind::Remove, 1, true))), [VetoReason::Journal]);
}

#[test]
fn two_owners_do_not_both_drop_the_last_two_copies_whoever_proposes_first() {
    for peer_is_first in [false, true] {
        let mut rig = Rig::new();
        let container = rig.warm_slowly(&spec(1));
        let (mut rig, _) = rig.beside(spec(1), FREE);
        let mut inputs = [
            Input::IntentRequested { container, kind: IntentKind::Remove, force: false },
            intent(IntentKind::Remove, 1, false),
        ];
        inputs.rotate_left(peer_is_first.into());
        assert_eq!(inputs.map(|input| reasons(&rig.step(input))), [vec![], vec![VetoReason::LastCopy]]);
    }
}

#[test]
fn an_owner_counts_a_veto_that_a_call_has_followed_once() {
    let (mut rig, spec, container) = Rig::new().with_warm(spec(1));
    rig.step(Input::IntentRequested { container, kind: IntentKind::Remove, force: false });
    rig.step(Input::VetoReceived {
        from: NodeId::new("n2"),
        container: own(container),
        round: 1,
        hold_us: 5 * SECOND,
        reason: VetoReason::Tick,
    });
    rig.pass(2 * SECOND);
    let followed = [1, 2].map(|id| {
        let (_, run) = ran(&rig.invoke(id, &spec)).unwrap();
        noted(&rig.finish(container, run, RunEnd::Answered), |event| {
            matches!(event, Event::VetoFollowed { reason: VetoReason::Tick, .. })
        })
    });
    assert_eq!(followed, [true, false]);
}
