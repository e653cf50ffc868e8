//! What an `--overwrite` would replace in the mesh, and whom else that would change. It is listed before anything is written.

use std::collections::HashSet;

use embermesh_node::actions::registry::{Referrers, Role};
use embermesh_types::action::Collection;
use embermesh_types::backup::SavedSecret;
use embermesh_types::deploy_api::Secrets;
use embermesh_types::json::Json;
use embermesh_types::mesh_api::EntityRef;
use hyper::StatusCode;

use super::file::Body;
use super::ledger::{self, Ledger};
use super::{content, fetch, list};
use crate::commands::cli::values::ActionName;
use crate::commands::client::{Client, encoded};
use crate::commands::output::Output;
use crate::commands::{CommandError, deploy};

pub(super) struct Replacements<'a> {
    client: &'a Client,
    /// The mesh's entities.
    present: Vec<EntityRef>,
    /// The entities that the command brings, as `namespace/name`.
    brought: HashSet<String>,
    all: Vec<Replacement>,
}

struct Replacement {
    /// Such as `package guest/tools`.
    what: String,
    /// The entities that use it, and that the command does not bring.
    others: Vec<String>,
}

impl<'a> Replacements<'a> {
    pub(super) async fn new(client: &'a Client, brought: &[EntityRef]) -> Result<Self, CommandError> {
        let brought = brought.iter().map(|id| format!("{}/{}", id.namespace, id.name)).collect();
        Ok(Self { client, present: list(client).await?.entities, brought, all: Vec::new() })
    }

    pub(super) async fn add_entity(&mut self, id: &EntityRef, wanted: &Body) -> Result<(), CommandError> {
        let present = match fetch(self.client, id, true).await {
            Ok(present) if content(&present) == content(wanted) => return Ok(()),
            Ok(present) => present,
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => return Ok(()),
            // The mesh may have lost the code.
            Err(error) if error.status().is_some() => Body::new(),
            Err(error) => return Err(error.into()),
        };
        let users = match id.collection {
            Collection::Packages => [self.actions_in(id), self.referrers(id, Role::Binding).await?].concat(),
            Collection::Triggers => self.referrers(id, Role::Rule).await?,
            Collection::Schedules => Vec::from_iter(target_of(id, &present)),
            _ => Vec::new(),
        };
        self.add(id.to_string(), users);
        Ok(())
    }

    pub(super) async fn add_secrets(&mut self, wanted: &[SavedSecret]) -> Result<(), CommandError> {
        let (_, present) = Ledger::fetch(self.client).await?;
        for secret @ SavedSecret { namespace, name, value } in wanted {
            if !present.secrets.iter().any(|it| it.namespace == *namespace && it.name == *name && it.value != *value) {
                continue;
            }
            let mut users = Vec::new();
            if !ledger::is_of_mesh(secret) {
                let path = format!("/mesh/v1/namespaces/{}/secrets", encoded(namespace));
                let Secrets { secrets } = self.client.get(&path).await?.parse()?;
                let actions = secrets.into_iter().filter(|view| view.name == *name).flat_map(|view| view.actions);
                users.extend(actions.map(|action| format!("{namespace}/{action}")));
            }
            self.add(name_of_secret(secret), users);
        }
        Ok(())
    }

    pub(super) fn add(&mut self, what: String, mut users: Vec<String>) {
        users.retain(|user| !self.brought.contains(user));
        self.all.push(Replacement { what, others: users });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Those that others use too.
    pub(super) fn shared(&self) -> HashSet<String> {
        self.all.iter().filter(|it| !it.others.is_empty()).map(|it| it.what.clone()).collect()
    }

    pub(super) fn list(&self, spares_shared: bool, output: &mut Output<'_>) {
        for Replacement { what, others } in &self.all {
            let others = others.join(", ");
            output.remark(&match (others.is_empty(), spares_shared) {
                (true, _) => format!("warning: this replaces {what}"),
                (false, false) => format!("warning: this replaces {what}, and so also changes {others}"),
                (false, true) => format!(
                    "warning: {what} differs from the backup and stays, since that would also change {others}. \
                     --overwrite-shared replaces it"
                ),
            });
        }
    }

    fn actions_in(&self, package: &EntityRef) -> Vec<String> {
        let is_in_it = |id: &&EntityRef| {
            id.namespace == package.namespace && id.name.split_once('/').is_some_and(|(first, _)| first == package.name)
        };
        self.present.iter().filter(is_in_it).map(|id| format!("{}/{}", id.namespace, id.name)).collect()
    }

    async fn referrers(&self, id: &EntityRef, role: Role) -> Result<Vec<String>, CommandError> {
        let name = ActionName { namespace: id.namespace.clone(), name: id.name.clone() };
        let Referrers { referrers, .. } = self.client.get(&deploy::path("referrers", &name)).await?.parse()?;
        Ok(referrers.iter().filter(|it| it.role == role).map(|it| format!("{}/{}", it.namespace, it.name)).collect())
    }
}

pub(super) fn name_of_secret(secret: &SavedSecret) -> String {
    format!("the secret /{}/{}", secret.namespace, secret.name)
}

/// What a schedule runs, as `namespace/name`.
pub(super) fn target_of(schedule: &EntityRef, body: &Body) -> Option<String> {
    let target: String = body.get("target").and_then(Json::read)?;
    Some(target.strip_prefix('/').map_or_else(|| format!("{}/{target}", schedule.namespace), str::to_owned))
}
