//! Refuses a deployment that would hit another action than the user means. A name that was typed with `--name` is meant.

use embermesh_types::service::{Service, Workload};
use serde::Deserialize as _;

use super::Deployment;
use super::origin::{Origin, Project};
use crate::commands::action::Before;
use crate::commands::output::{Output, visible};
use crate::commands::{CommandError, code};

impl Deployment<'_> {
    /// Refuses to replace an action of another project, which would hand over its volume, secrets and variables.
    pub(super) fn check_project(&self, before: &Before) -> Result<(), CommandError> {
        let Some(news) = self.other_project(before).filter(|_| self.args.name.is_none()) else { return Ok(()) };
        Err(CommandError::Conflict(format!(
            "{news}, so nothing was changed. For a second action, choose another name with --name. If this folder is to \
             replace the first, and get its variables, secrets and volume, add --name {}",
            self.name
        )))
    }

    pub(super) fn tell_of_other_project(&self, before: &Before, output: &mut Output<'_>) {
        if let Some(news) = self.other_project(before) {
            output.remark(&format!("warning: {news}. It keeps its variables, secrets and volume"));
        }
    }

    /// Refuses to turn a service into something else.
    pub(super) fn check_kind(&self, before: &Before) -> Result<(), CommandError> {
        let Ok(old) = Service::deserialize(&before.exec["service"]) else { return Ok(()) };
        let settings = &self.args.settings;
        let given = &self.args.service;
        let had_image = old.run.is_none();
        let new = if settings.kind.is_some() || code::is_builtin(&self.args.file) {
            "a function"
        } else if given.worker == Some(true) && !old.worker {
            "a worker"
        } else if given.tcp == Some(true) && !old.tcp {
            "a TCP service"
        } else if settings.image.is_some() && !had_image {
            "a service that runs an image"
        } else if had_image && !super::service::runs_image(self.args, given.run.as_deref(), &before.exec) {
            "a service that runs the folder's code"
        } else {
            return Ok(());
        };
        if self.args.name.is_some() {
            return Ok(());
        }
        let what = match old.workload() {
            Workload::Http => "web service",
            Workload::Tcp => "TCP service",
            Workload::Worker => "worker",
        };
        let name = &self.name;
        Err(CommandError::Conflict(format!(
            "the {what} {name} exists, and this would turn it into {new}, so nothing was changed. To run both, choose \
             another name with --name. To replace it, add --name {name}"
        )))
    }

    fn other_project(&self, before: &Before) -> Option<String> {
        let earlier = Origin::among(&before.annotations)?.project;
        let project = self.project(before).filter(|project: &Project| !project.is(&earlier))?;
        Some(visible(&format!(
            "the action {} was deployed from {}, and this is {}",
            self.name, earlier.name, project.name
        )))
    }
}
