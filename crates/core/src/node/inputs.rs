//! The rule that each input goes to.

use crate::history::Fact;
use crate::input::Input;
use crate::node::membership::drain::Way;
use crate::node::placement::forecast::step_in_us;
use crate::node::placement::home::HomeStep;
use crate::node::services::revivals::Revival;
use crate::node::{Action, Node, Timer};
use crate::output::{EndCause, Output};
use crate::parts::cells::CellSteps;
use crate::parts::streams::StreamKind;
use crate::policy::{Veto, VetoReason};
use crate::time::Micros;

impl Node {
    pub(super) fn take(&mut self, input: Input) {
        if self.env.effects.has_history()
            && let Some(what) = Fact::of_input(&input)
        {
            self.record(|_| what);
        }
        match input {
            Input::Tick => {}
            Input::InvokeRequested { activation, spec, body_bytes, attempt, journaled, container } => {
                self.handle_invoke(activation, spec, body_bytes, attempt, journaled, container);
            }
            Input::BodyKept { activation, action, bytes } => self.queueing().keep_body(activation, action, bytes),
            Input::BodyDropped { activation } => self.drop_body(activation),
            Input::SequenceRequested { activation, action, body_bytes, promised } => {
                self.handle_sequence(activation, action, body_bytes, promised);
            }
            Input::SequenceEnded { number } => self.sequences.end(number),
            Input::AbortRequested { namespace, calls } => self.handle_abort(&namespace, &calls),
            Input::InvokeCancelled { activation } => self.queueing().cancel(activation),
            Input::IntentRequested { container, kind, force } => self.handle_intent_request(container, kind, force),
            Input::VetoRequested { container, round, hold_us } => {
                let hold_us = hold_us.unwrap_or(Micros::MAX);
                self.send_veto(&container, round, Veto { hold_us, reason: VetoReason::Operator });
            }
            Input::ReleaseRequested { owner, fence } => self.holder().release(&owner, fence),
            Input::DrainRequested { .. } if self.drain.ends_process() => {}
            Input::DrainRequested { deadline_us, force } => self.drain_to(deadline_us, Way::Drain { force }, force),
            Input::UndrainRequested => self.handle_undrain(),
            Input::StopRequested { deadline_us, force } => self.drain_to(deadline_us, Way::Stop, force),
            Input::HandOverRequested { deadline_us, with_services } => {
                self.drain_to(deadline_us, Way::HandOver { with_services }, false)
            }
            Input::ActionChanged { spec } => {
                self.want_tenure_for(&spec);
                self.handle_changed(spec);
            }
            Input::CallExpected { spec, in_us, reason } => self.handle_expected(spec, in_us, reason),
            Input::StepExpected { after, next } => {
                self.handle_expected(next, step_in_us(&after, self.costs()), VetoReason::Sequence)
            }
            Input::TrialBegan { spec, containers } => self.handle_deployment(None, &spec, containers),
            Input::SwitchBegan { old, new } => self.handle_deployment(Some(old), &new, 0),
            Input::HoldBegan { spec } => {
                self.learn_spec(spec.clone());
                self.touch(&spec.action);
                self.begin_switch(&spec.action, None);
            }
            Input::HoldEnded { action } if self.actions.is_held(&action) => self.end_switch(&action),
            Input::HoldEnded { .. } => {}
            Input::TrialCancelled { trial } => self.end_trial(&trial),
            Input::SecretChanged { namespace, secret } => self.handle_secret(&namespace, &secret),
            Input::VariablesChanged { action } => self.replace_containers(&action, EndCause::VariablesChanged),
            Input::ActionDeleted { action, revision } => self.handle_deleted(&action, &revision),
            Input::LimitsChanged { namespace, limits } => self.handle_limits(&namespace, limits),
            Input::CallArrived { namespace, call, bytes } => self.quotas.on_call(&namespace, call, bytes),
            Input::CallEnded { namespace, call, mb_ms } => self.quotas.on_call_end(&namespace, call, mb_ms),
            Input::QuotaReceived(message) => {
                // A home has to know which holders of such permits are absent.
                if message.counts_single_instance() {
                    self.want_tenure();
                }
                self.quotas.on_message(*message);
            }
            Input::TenureChanged(status) => {
                self.quotas.set_tenure(status);
                self.actions.with_queue(|_| true).iter().for_each(|action| self.touch(action));
            }
            Input::UsageRequested => {
                self.pool.read_meters(&mut self.env.usage, self.now);
                self.env.effects.emit(Output::Usage(Box::new(std::mem::take(&mut self.env.usage))));
            }
            Input::MembersRecalled { members } => {
                self.quotas.recall(members);
                self.timers.arm(self.now + self.cfg().news_within_us(), Timer::Joined);
            }
            Input::PricesRecalled { own, others } => self.env.prices.recall(own, others),
            Input::PricesReceived { peer, quotes } => self.env.prices.on_quotes(&peer, quotes, &self.id),
            Input::PeerProfile { peer, epoch, profile } => self.on_profile(&peer, epoch, profile),
            Input::PeerGoes { peer, epoch, restarts } => {
                self.env.absences.on_peer_goes(&peer, epoch, restarts, &self.peers, &self.actions, self.now)
            }
            Input::PeerLeft { peer, epoch, for_good } => self.on_peer_left(&peer, epoch, for_good),
            Input::PeerUp { peer, epoch } => self.on_peer_up(peer, epoch),
            Input::PeerDown { peer, epoch } => self.on_peer_down(&peer, epoch),
            Input::PeerFacts { peer, epoch, draining, room } => self.on_peer_facts(&peer, epoch, draining, room),
            Input::PeerHealth { peer, epoch, .. } | Input::FailedStartsReceived { peer, epoch, .. }
                if !self.peers.is_heard(&peer, epoch) => {}
            Input::PeerHealth { peer, health, .. } => self.change_fitness(|fitness| fitness.on_report(&peer, *health)),
            Input::FailedStartsReceived { peer, epoch, hashes } => {
                self.env.failed_starts.on_report(peer, epoch, hashes)
            }
            Input::PeriodBegan => self.handle_period(),
            Input::ProbeAnswered { probe, epoch } if !self.peers.is_heard(&probe.to, epoch) => {}
            Input::ProbeAnswered { probe, .. } => self.change_fitness(|fitness| fitness.on_answer(&probe)),
            Input::PeerSuspected { peer } => self.fitness.suspect(&peer),
            Input::PeerUnheard { peer, .. }
                if peer == self.id || self.peers.get(&peer).is_some_and(|it| it.is_heard) => {}
            Input::PeerUnheard { peer, hears } => self.change_fitness(|fitness| fitness.on_unheard(peer, hears)),
            Input::ProcessorMeasured { percent } => self.change_fitness(|fitness| fitness.on_processor(percent)),
            Input::ProcessorsUsed(measured) => self.handle_processor_use(&measured),
            // A host that never had the runtime is not sick.
            Input::RuntimeChecked { label, .. } if !self.profile().has(label) => {}
            Input::RuntimeChecked { label, works } => self.change_fitness(|fitness| fitness.on_runtime(label, works)),
            Input::ReadinessChecked { container, outcome } => self.handle_readiness(container, outcome),
            Input::AdvertReceived { peer, epoch, slot, hash, advert } => {
                self.on_advert(peer, epoch, slot, hash, advert)
            }
            Input::ListReceived { peer, epoch, page, hashes } => self.on_list(&peer, epoch, page, hashes),
            Input::IntentReceived { notice } => self.on_intent(notice),
            Input::ReserveReceived { reserve, spec } => self.on_reserve(reserve, spec),
            Input::StartAheadReceived { message, spec } => self.on_start_ahead(*message, spec),
            Input::RunReceived(run) => self.on_run(run),
            Input::ReleaseReceived(release) => self.on_release(release),
            Input::VetoReceived { from, container, round, hold_us, reason } => {
                self.on_veto(from, container, round, hold_us, reason)
            }
            Input::NoticeReceived(notice) => self.env.effects.emit(self.notices.on_notice(notice, self.now)),
            Input::DemandReceived(demand) => self.on_demand(demand),
            // The request is of an earlier life of this node.
            Input::ReserveGranted { request, .. }
            | Input::ReserveDenied { request, .. }
            | Input::ReserveFailed { request, .. }
            | Input::ReserveWithdrawn { request }
            | Input::LinkBroke { request }
            | Input::RunAnswered { request, .. }
                if request.epoch != self.epoch => {}
            Input::ReserveGranted { request, granted } => self.on_granted(&request, granted),
            Input::ReserveDenied { request, denial } => self.on_denied(&request, denial),
            Input::ReserveFailed { request, never_sent } => self.on_reserve_failed(&request, never_sent),
            Input::ReserveWithdrawn { request } => self.on_reserve_withdrawn(&request),
            Input::LinkBroke { request } => self.on_link_broken(&request),
            Input::RunAnswered { request, end } => self.on_run_answered(&request, end),
            Input::RecallReceived(recall) => self.holder().on_recall(recall),
            Input::NoticeAnswered { hash, advice } => {
                if let Some(Action { home: HomeStep::Asked { .. }, spec, .. }) = self.actions.with_hash(hash) {
                    self.follow_advice(&spec.action.clone(), advice);
                }
            }
            Input::DemandAnswered { hash, more } => self.add_containers(hash, more),
            Input::CellReady { cell, held_mb } => self.handle_cell_ready(cell, held_mb),
            Input::CellRemoved { cell } => {
                self.cells.remove(cell);
                self.env.memory_moved = true;
                self.take_cell_steps(CellSteps::wake_at(self.now));
            }
            Input::BundleMeasured { namespace, hash, missing_bytes } => {
                self.env.missing_bytes.note(&namespace, &hash, missing_bytes)
            }
            Input::CodeAwaited { container } => self.handle_code_awaited(container),
            Input::CodeArrived { container } => self.pool.change(container, |it| it.note_code(self.now)),
            Input::ContainerCreated { container } => self.handle_created(container),
            Input::ContainerReady { container } => self.handle_ready(container),
            Input::ContainerFailed { container, failure } => self.handle_failed(container, failure),
            Input::Released { container, containers } => self.handle_released(container, containers),
            Input::PauseEnded { container, charge_mb } => self.handle_pause_ended(container, charge_mb),
            Input::MemoryHeld { container, held_mb } => self.handle_memory_held(container, held_mb),
            Input::FilesSearched { container, has_local_data } => self.handle_files_searched(container, has_local_data),
            Input::AllowEnded { container, allowance_mb } => self.handle_allow_ended(container, allowance_mb),
            Input::HostSwapMeasured { size_mb, written_mb, faults } => {
                self.handle_host_swap_measured(size_mb, written_mb, faults)
            }
            Input::SwapMeasured { container, swap_mb } => self.handle_swap_measured(container, swap_mb),
            Input::ZswapMeasured { pool_mb } => self.env.pager.zswap_mb = pool_mb,
            Input::PagedOut { container, what, has_more, blocked_us } => {
                self.handle_paged_out(container, what, has_more, blocked_us)
            }
            Input::ResumeEnded { container, ok } => self.handle_resume_ended(container, ok),
            Input::RemoveEnded { container } => self.handle_remove_ended(container),
            Input::ContainerFound { found, number, spec, paused_mb, swap_mb } => {
                self.handle_found(found, number, spec, paused_mb, swap_mb)
            }
            Input::ContainerAdopted { container, paused, was_running } => {
                self.handle_adopted(container, paused, was_running)
            }
            Input::ProgramCrashed { container } => {
                if let Some(crashed) = self.pool.get(container).filter(|it| !self.actions.is_outdated(it)) {
                    self.actions.change(&crashed.action, |action| action.warmth.note_crash(self.now));
                }
            }
            Input::ContainerDied { container } => self.handle_died(container),
            Input::RunFailed { container, run, failure } => {
                self.pool.change(container, |it| it.note_failed(run, failure, self.now));
                self.follow_vitals(container);
            }
            Input::RunFinished { container, run, end } => self.handle_run_finished(container, run, end),
            Input::BusyBegan { container } => self.handle_busy_began(container),
            Input::BusyEnded { container } => self.handle_busy_ended(container),
            Input::SessionBegan { container } => self.pool.change(container, |it| it.begin_session(self.now)),
            Input::Streamed(stream) => self.handle_streamed(stream, StreamKind::Endless),
            Input::Transferred(stream) => self.handle_streamed(stream, StreamKind::Transfer),
            Input::CommandRuns(stream) => self.handle_streamed(stream, StreamKind::Command),
            Input::ConnectionOpened { container } => {
                self.pool.change(container, |it| it.connections += 1);
                self.touch_container(container);
            }
            Input::ConnectionClosed { container } => self.handle_connection_closed(container),
            Input::TrafficSeen { container, traffic } => self.handle_traffic(container, traffic),
            Input::WakeRequested { container, wake } => self.handle_wake(container, wake),
            Input::ServiceStored { spec } => {
                self.want_tenure_for(&spec);
                self.env.apps.on_stored(&spec, self.now);
            }
            Input::ServicePlaced { action, node } => self.env.apps.on_placed(action, node, self.now),
            Input::VolumeOfferEnded { action } => self.env.apps.end_volume_offer(&action),
            Input::ServiceRecalled { spec } => {
                self.env.revivals.add(Revival::recalled(&spec.action, self.memory()));
                self.learn_spec(spec);
            }
        }
    }
}
