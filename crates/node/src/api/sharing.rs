//! What a key sees of another namespace: its shared packages and their actions, without code, parameters or secrets.

use std::sync::Arc;

use embermesh_types::annotations::{REQUIRE_AUTH, SECRET_ENV};

use super::Shared;
use super::error::ApiError;
use super::request::Request;
use crate::actions::registry::entity::{Action, Exec, Head, Package};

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

    pub(super) fn reduce(self, action: &mut Arc<Action>) {
        if self == Self::Whole {
            return;
        }
        let Action { head, exec, .. } = Arc::make_mut(action);
        hide_values(head);
        match exec {
            Exec::Container(program) => {
                (program.image, program.service) = (None, None);
                (program.bundle, program.image_bundle, program.image_id) = (None, None, None);
                program.code.iter_mut().for_each(|code| code.hash.clear());
            }
            Exec::Sequence(components) => components.clear(),
            Exec::System => {}
        }
    }

    pub(super) fn reduce_package(self, package: &mut Arc<Package>) {
        if self == Self::Outside {
            hide_values(&mut Arc::make_mut(package).head);
        }
    }
}

pub(super) fn hide_annotations(head: &mut Head, keys: &[&str]) {
    head.annotations =
        head.annotations.iter().filter(|annotation| !keys.contains(&&*annotation.key)).cloned().collect();
}

fn hide_values(head: &mut Head) {
    head.parameters = Arc::default();
    hide_annotations(head, &[REQUIRE_AUTH, SECRET_ENV]);
}
