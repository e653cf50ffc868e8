//! Commands in the containers of services, and the one-off containers that have nothing else.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use embermesh_core::input::Wake;
use embermesh_core::placement::WorkloadKind;
use embermesh_core::{ActionId, ActionSpec, ContainerId, Input, Revision};
use embermesh_engine::{ContainerSpec, EngineError};
use embermesh_http::Stream;
use embermesh_http::exec::{Command, MOST_FRAME_BYTES};
use embermesh_types::text::shortened;
use tokio::io::{AsyncWriteExt as _, DuplexStream, copy, sink, split};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};

use super::Containers;
use crate::actions::registry::entity::Action;
use crate::context::Context;

/// How long a container stays awake for the processes of a command to be ended.
const HANG_UP_PATIENCE: Duration = Duration::from_secs(30);
const MOST_LOGGED_CHARS: usize = 200;
/// Of one container.
pub(super) const MOST_GUESTS: usize = 8;
const GUEST_LOOKS_EVERY: Duration = Duration::from_millis(250);

/// A command's stay in a container in which it has got no slot. It is no run, so it keeps the container as a busy program does.
pub(crate) struct Guest {
    pub(crate) container: u64,
    service: ActionId,
    context: Arc<Context>,
    _permit: OwnedSemaphorePermit,
}

impl Guest {
    /// Returns when the container has to end or to pause, or its node drains.
    pub(crate) async fn dismissal(&self) {
        while self.is_welcome() {
            // A busy program's veto ends some time after the last request.
            self.context.step(Input::WakeRequested { container: self.container, wake: Wake::Request });
            sleep(GUEST_LOOKS_EVERY).await;
        }
    }

    fn is_welcome(&self) -> bool {
        self.context
            .driver()
            .look(|core| core.inventory().open_to_commands(&self.service, true))
            .contains(&self.container)
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.context.step(Input::BusyEnded { container: self.container });
    }
}

/// A container without a server. Dropping this removes it, and lets a server start again that had to give it the volume.
pub(crate) struct OneOff {
    /// That of its trial.
    pub(crate) spec: Arc<ActionSpec>,
    context: Arc<Context>,
}

impl Drop for OneOff {
    fn drop(&mut self) {
        self.context.step(Input::TrialCancelled { trial: self.spec.action.clone() });
    }
}

impl Containers {
    /// The log leaves the arguments out, since they may hold passwords.
    pub(crate) async fn exec(
        &self,
        container: u64,
        command: &Command,
        key: &str,
    ) -> Result<Box<dyn Stream>, EngineError> {
        let (local, engine) = self
            .get(container)
            .zip(self.engine.services())
            .ok_or_else(|| EngineError::Unknown(container.to_string()))?;
        let program = command.words.first().map(|name| format!("{:?}", shortened(name, MOST_LOGGED_CHARS)));
        self.table.log_line(&local, &format!("key {key} runs {}", program.as_deref().unwrap_or("a shell")));
        local.end_quiet();
        let connection = engine.exec(&local.id, command).await?;
        let (near, far) = tokio::io::duplex(2 * MOST_FRAME_BYTES);
        let seen_out = see_out(self.context.clone(), container, far, connection);
        let one_off = local.one_off.get().and_then(Weak::upgrade);
        self.context.lifecycle().for_one_call(async move {
            seen_out.await;
            drop(one_off);
        });
        Ok(Box::new(near))
    }

    /// `None` if no such container is warm here, or each has all its guests. An outdated one has to be named.
    pub(crate) fn admit_guest(&self, service: &ActionId, wanted: Option<&ContainerId>) -> Option<Guest> {
        let open = self.context.driver().look(|core| core.inventory().open_to_commands(service, wanted.is_some()));
        let is_wanted = |number: &u64| wanted.is_none_or(|id| *id == self.context.identity().container_id(*number));
        open.into_iter().filter(is_wanted).find_map(|container| {
            let permit = self.get(container)?.guests.clone().try_acquire_owned().ok()?;
            self.context.step(Input::WakeRequested { container, wake: Wake::Request });
            self.context.step(Input::BusyBegan { container });
            let guest = Guest { container, service: service.clone(), context: self.context.clone(), _permit: permit };
            // Its pause may have begun since the first look.
            guest.is_welcome().then_some(guest)
        })
    }

    /// If the service has a volume, its server stops first, as in a deployment.
    pub(crate) async fn start_one_off(
        self: Arc<Self>,
        service: &Arc<Action>,
        command: Command,
    ) -> Result<OneOff, String> {
        let mut spec = ActionSpec::clone(&self.actions.catalog().spec(service));
        let counter = self.context.identity().new_activation_id().0 as u64;
        spec.revision = Revision { counter, node: self.context.id().clone() };
        spec.constraints.is_one_off = true;
        spec.constraints.workload = WorkloadKind::OnDemand;
        spec.constraints.instances = service.volume().map(|_| 1);
        let trial = spec.action.on_trial(&spec.revision);
        let one_off =
            OneOff { spec: Arc::new(ActionSpec { action: trial, ..spec.clone() }), context: self.context.clone() };
        let verdict = self.run_trial(service.clone(), Arc::new(spec), Some(command), 0).await?;
        if verdict.error.is_empty() { Ok(one_off) } else { Err(verdict.error) }
    }

    /// The container then stays until its command's processes have had their time to end.
    pub(crate) fn keep_for_command(&self, container: u64, one_off: &Arc<OneOff>) {
        if let Some(local) = self.get(container) {
            local.one_off.get_or_init(|| Arc::downgrade(one_off));
        }
    }

    pub(super) fn make_one_off(&self, container: u64, command: Command, spec: &mut ContainerSpec) {
        // No later agent finds an action of that revision, and takes this container for a server.
        spec.revision = "one-off".to_owned();
        if let Some((service, local)) = spec.service.as_mut().zip(self.get(container)) {
            service.one_off = Some(command);
            local.is_one_off.store(true, Ordering::Relaxed);
        }
    }
}

/// Passes bytes on until the caller has gone. Its slot is free then, but a pause must wait until the container's end has closed.
async fn see_out(context: Arc<Context>, container: u64, caller: DuplexStream, program: Box<dyn Stream>) {
    let (mut from_caller, mut to_caller) = split(caller);
    let (mut from_program, mut to_program) = split(program);
    tokio::select! {
        _ = copy(&mut from_caller, &mut to_program) => {}
        _ = copy(&mut from_program, &mut to_caller) => {}
    }
    context.step(Input::BusyBegan { container });
    drop((from_caller, to_caller));
    let hang_up = async {
        to_program.shutdown().await?;
        copy(&mut from_program, &mut sink()).await
    };
    timeout(HANG_UP_PATIENCE, hang_up).await.ok();
    context.step(Input::BusyEnded { container });
}
