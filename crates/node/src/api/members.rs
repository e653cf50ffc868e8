//! Finds the service that a request names, which may be `STACK/MEMBER`.

use std::sync::Arc;

use super::error::ApiError;
use super::{Shared, actions};
use crate::actions::registry::entity::Action;
use crate::operate::OperatorError;

/// The action, and the member if the name has one.
pub(super) async fn resolve(
    front: &Shared,
    namespace: &str,
    name: &str,
) -> Result<(Arc<Action>, Option<String>), ApiError> {
    if let Some((first, member)) = name.split_once('/')
        && let Ok(action) = front.node.actions.find::<Action>(namespace, first).await
        && let Some(stack) = action.stack()
    {
        stack.check_member(member).map_err(OperatorError::NotFound)?;
        return Ok((action.clone(), Some(member.to_owned())));
    }
    Ok((actions::resolve(front, namespace, name).await?.action, None))
}
