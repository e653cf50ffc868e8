//! What the deployment of a stack needs before its draft: a memory limit, and a secret for its secret texts.

use std::sync::Arc;

use embermesh_core::placement::Profile;
use embermesh_core::quota::Limit;
use embermesh_types::service::IMAGE_LABEL;

use super::error::ApiError;
use super::{Shared, trust};
use crate::actions::registry::ActionChange;
use crate::actions::registry::RegistryError;
use crate::actions::registry::entity::Action;
use crate::containers::growth::charges_use;

/// Where a container is charged its whole limit, a stack gets this for each member.
const CHARGED_MB_PER_MEMBER: u64 = 512;

/// Does nothing for any other change.
pub(super) async fn prepare(front: &Shared, names: (&str, &str), change: &mut ActionChange) -> Result<(), ApiError> {
    let Some(service) = change.service.as_mut() else { return Ok(()) };
    let Some(stack) = service.stack.as_mut() else { return Ok(()) };
    stack.check().map_err(RegistryError::BadService)?;
    let actions = &front.node.actions;
    if !actions.registry().get_as::<Action>(names.0, names.1).is_ok_and(|before| before.stack().is_some()) {
        change.limits.memory.get_or_insert_with(|| usual_memory_mb(front, names.0, stack.members.len()));
    }
    if stack.has_open_secrets() {
        trust::prepare_for_secret(front).await?;
        actions.keep_secrets(names, Arc::make_mut(stack), change.metadata.key.clone()).await?;
    }
    Ok(())
}

/// Compose sets no limit. This is the most with which the stack fits each node, and so can fail over to any.
fn usual_memory_mb(front: &Shared, namespace: &str, members: usize) -> u64 {
    let (context, actions) = (&front.node.context, &front.node.actions);
    let shared_mb = |node: &Profile| {
        node.memory_mb * u64::from(100 - node.dedication.as_ref().map_or(0, |it| it.percent.min(100))) / 100
    };
    let of_nodes = context.driver().look(|core| {
        let profiles = core.hosts().profiles().filter_map(|(_, profile)| profile);
        profiles.filter(|profile| profile.has(IMAGE_LABEL)).map(shared_mb).filter(|mb| *mb > 0).min()
    });
    let limits = actions.registry().limits_of(namespace);
    let is_charged_whole = !charges_use(context.config(), front.node.containers.engine());
    let bounds = [
        of_nodes,
        limits.get(Limit::ActionMemory),
        limits.get(Limit::Memory).map(|mb| mb / 2),
        is_charged_whole.then_some(CHARGED_MB_PER_MEMBER * members as u64),
    ];
    bounds.into_iter().flatten().fold(actions.ceilings().memory_mb, u64::min).max(context.limits().memory_min_mb)
}
