//! Deployments, rollbacks, secrets and contexts, by the commands that users type.

mod contexts;
mod deploy;
mod install;
mod secrets;

use crate::support::user::User;
