//! Deployments, rollbacks, secrets and contexts, by the commands that users type.

mod contexts;
mod deploy;
mod install;
mod locks;
mod packing;
mod pieces;
mod projects;
mod removals;
mod secrets;
mod settings;
mod targets;
pub(crate) mod unpacking;

use crate::support::user::User;
