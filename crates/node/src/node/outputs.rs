//! Passes each output of the core to the part that executes it.

use embermesh_core::Input;
use embermesh_core::output::Output;

use super::Parts;
use crate::driver::Executor;

impl Executor for Parts {
    fn execute(&self, output: Output) {
        let Self { context, membership, containers, leases, .. } = self;
        match output {
            Output::SendReserve(reserve) => leases.spawn_reserve(reserve),
            Output::SendRelease { to, release } => leases.spawn_release(to, &release),
            Output::SendRecall { to, recall } => leases.spawn_recall(to, &recall),
            Output::SendIntent { to, gossip, notice } => leases.spread_intent(to, gossip, &notice),
            Output::SendVeto { to, container, round, hold_us, reason } => {
                leases.spawn_veto(to, container, round, hold_us, reason)
            }
            Output::SendStartAhead { to, message } => leases.spawn_start_ahead(to, &message),
            Output::SendNotice { to, notice } => leases.spawn_notice(to, &notice),
            Output::SendDemand { to, demand } => leases.spawn_demand(to, demand),
            Output::SendQuota { to, message } => leases.spawn_quota(to, *message),
            Output::SendProbe { probe, epoch, is_large } => membership.spawn_probe(probe, epoch, is_large),
            Output::GrantBusy { container, ends_in_us } => containers.grant_busy(container, ends_in_us),
            Output::RoutesChanged => membership.follow_routes(),
            Output::Check(check) => containers.spawn_check(check),
            Output::StartContainer { container, action, revision, from_cell, allowance_mb } => {
                containers.spawn_start(container, action, revision, from_cell, allowance_mb)
            }
            Output::TrialPassed { trial } => containers.trials.note_passed(&trial),
            Output::TrialLapsed { trial, lapse } => containers.trials.note_lapsed(&trial, lapse),
            Output::TrialFailed { trial, container } => containers.trials.note_failed(&trial, container),
            Output::TrialEnded { trial } => containers.trials.note_ended(&trial),
            Output::StartCell { cell, kind } => containers.spawn_cell(cell, kind),
            Output::RemoveCell { cell } => containers.spawn_remove_cell(cell),
            Output::PauseContainer { container } => containers.spawn_pause(container),
            Output::Allow { container, allowance_mb } => containers.allowances.spawn_allow(container, allowance_mb),
            Output::ResumeContainer { container, is_wake } => containers.spawn_resume(container, is_wake),
            Output::RemoveContainer { container, removal } => {
                containers.spawn_remove(container, removal, Input::RemoveEnded { container })
            }
            Output::Protect { container, is_protected } => containers.pager.protect(container, is_protected),
            Output::ServiceRests { container } => containers.volumes.note_rest(container),
            Output::TenureWanted => self.tenures.want(),
            Output::OfferVolume { action, heir } => self.volumes.spawn_offer(action, heir),
            Output::PublishAdvert { slot, .. } => membership.publish_advert(slot),
            Output::PublishList { page } => membership.publish_page(page),
            Output::PublishPrices { page } => membership.publish_prices(page),
            Output::Event(event) => {
                containers.readiness.follow_event(&event);
                context.telemetry().publish_event(event);
            }
            Output::History(record) => context.telemetry().write_history(&record),
            Output::DrainChanged => context.lifecycle().drain_changed(|| context.driver().look(|core| core.draining())),
            Output::Drained(end) => context.lifecycle().drain_ended(end),
            // The driver hands these to the tasks that wait for them.
            Output::RunLocal { .. }
            | Output::SendRun(_)
            | Output::Refuse { .. }
            | Output::Indeterminate { .. }
            | Output::AnswerReserve { .. }
            | Output::CutStream { .. }
            | Output::Admission { .. } => {}
            // The caller of the step consumes these.
            Output::AnswerRun { .. }
            | Output::AnswerNotice { .. }
            | Output::AnswerDemand { .. }
            | Output::IntentAnswer { .. }
            | Output::VetoRefused
            | Output::SequenceAnswer(_)
            | Output::AbandonStart { .. }
            | Output::CameBack { .. }
            | Output::Usage(_)
            | Output::Aborted { .. }
            | Output::AdoptContainer { .. }
            | Output::DiscardFound { .. } => {}
        }
    }
}
