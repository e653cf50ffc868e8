//! What a key sees of another namespace: its shared packages and their actions, without code, parameters or secrets.

use std::sync::Arc;

use embermesh_types::action::ActionEntry;
use embermesh_types::annotations::{REQUIRE_AUTH, SECRET_ENV};

use super::Shared;
use super::error::ApiError;
use super::request::Request;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sight {
    Whole,
    Outside,
}

impl Sight {
    /// Fails unless the key is allowed in the namespace, or the name is in a shared package.
    pub(super) fn of(front: &Shared, request: &Request, namespace: &str, name: &str) -> Result<Self, ApiError> {
        match request.grant()?.check_namespace(namespace) {
            Ok(()) => Ok(Self::Whole),
            Err(_) if front.node.actions.registry().check_shared(namespace, name).is_ok() => Ok(Self::Outside),
            Err(denied) => Err(denied.into()),
        }
    }

    pub(super) fn reduce(self, entry: &mut Arc<ActionEntry>) {
        if self == Self::Outside {
            let entry = Arc::make_mut(entry);
            (entry.code_hash, entry.image, entry.parameters, entry.components) = Default::default();
            entry.annotations.retain(|annotation| ![REQUIRE_AUTH, SECRET_ENV].contains(&annotation.key.as_str()));
        }
    }
}
