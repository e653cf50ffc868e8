//! `export` and `import`: carry the entities and limits of all namespaces in one file, through a running node's API.
//!
//! A whole backup does the same with a `folder`, and adds the identity, the secrets and the volumes: see `saving` and `restoring`.

mod bundles;
mod checked;
mod fetching;
mod file;
mod folder;
mod history;
mod ledger;
mod password;
mod pruning;
mod replacements;
mod restoring;
mod retention;
mod saving;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use embermesh_node::config::path;
use embermesh_types::action::{Collection, KeyValue, Limits};
use embermesh_types::annotations::SECRET_ENV;
use embermesh_types::json::Json;
use embermesh_types::mesh_api::{Entities, EntityRef};
use embermesh_types::name::EntityName;
use embermesh_types::volume::Volume;
use hyper::{Method, StatusCode};
use serde::Serialize;
use serde_json::json;
use tempfile::NamedTempFile;

use super::bundle::{Bundle, Download, TRANSFER, resending};
use super::{CommandError, Exit, Parts, limits, schedule};
use crate::commands::cli::{ExportArgs, ImportArgs};
use crate::commands::client::{Client, ClientError, encoded};
use crate::commands::output::{Output, stdio};
use crate::commands::question;
pub(crate) use checked::{CheckedBackup, Unusable};
use file::{Backup, Body, FORMAT, Line};
use replacements::Replacements;
pub(super) use saving::save;

#[derive(Debug, Default, Serialize)]
struct Imported {
    written: usize,
    unchanged: usize,
    conflicts: usize,
    refused: usize,
}

/// What becomes of an entity, or of a volume's files, that the mesh has with other content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Overwrite {
    No,
    Yes,
    /// Also if no snapshot can keep the files of its volume.
    Forced,
}

impl Overwrite {
    fn new(overwrite: bool, force: bool) -> Self {
        match (overwrite, force) {
            (false, _) => Self::No,
            (true, false) => Self::Yes,
            (true, true) => Self::Forced,
        }
    }
}

pub(super) async fn export(client: &Client, args: &ExportArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let Some(path) = named_file(args.file.as_deref())? else {
        write_backup(client, args, stdio::stdout(), output).await?;
        return Ok(Exit::Ok);
    };
    let name = path.display();
    if path.exists() && !path.is_file() {
        return Err(CommandError::Usage(format!(
            "{name} is not a regular file: name a file, or `-` for standard output"
        )));
    }
    if path.exists() && !args.overwrite {
        return Err(CommandError::Conflict(format!(
            "{name} exists: name another file, or replace it with --overwrite"
        )));
    }
    let unwritable = |error: io::Error| {
        CommandError::Input(format!("{name} can't be written ({}): check its folder and the free space", error.kind()))
    };
    // Readable by its owner only: parameters often hold secrets.
    let unfinished = NamedTempFile::new_in(path.with_file_name(".")).map_err(unwritable)?;
    let entities = write_backup(client, args, unfinished.as_file(), output).await.map_err(|error| match error {
        CommandError::Output(error) => unwritable(error),
        other => other,
    })?;
    unfinished.as_file().sync_all().map_err(unwritable)?;
    unfinished.persist(&path).map_err(|failed| unwritable(failed.error))?;
    let text = || format!("exported {entities} entities to {name}");
    output.answer(json!({"entities": entities}).to_string().as_bytes(), text)?;
    Ok(Exit::Ok)
}

pub(super) async fn import(client: &Client, args: &ImportArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let (name, backup) = match named_file(args.file.as_deref())? {
        Some(path) => (path.display().to_string(), File::open(path).and_then(Backup::check)),
        None if io::stdin().is_terminal() => return Err(CommandError::Usage("name the FILE to import".to_owned())),
        None => ("standard input".to_owned(), Backup::check_stdin()),
    };
    let unreadable = |error: io::Error| {
        CommandError::Input(format!("{name} can't be imported: {error}; give a file as `embermesh export` wrote it"))
    };
    let backup = backup.map_err(unreadable)?;
    if args.overwrite {
        let ids = backup.entities().map(|entity| Ok(entity?.0)).collect::<io::Result<Vec<_>>>().map_err(unreadable)?;
        let mut replacements = Replacements::new(client, &ids).await?;
        for entity in backup.entities() {
            let (id, body) = entity.map_err(unreadable)?;
            replacements.add_entity(&id, &body).await?;
        }
        replacements.list(false, output);
        if !replacements.shared().is_empty() && !args.yes && question::goes_on() != Some(true) {
            return Err(CommandError::Conflict("nothing was imported: to go on, repeat this with --yes".to_owned()));
        }
    }
    let mut imported = Imported::default();
    for entity in backup.entities() {
        let (id, body) = entity.map_err(unreadable)?;
        let bundles = backup.bundles_of(&body).map_err(unreadable)?;
        let has_volume = volume_of(&body).is_some();
        let written = imported.written;
        imported.add(client, &id, body, &bundles, Overwrite::new(args.overwrite, args.force), output).await?;
        if has_volume && imported.written > written {
            output
                .remark(&format!("note: if the mesh lacks the volume of {id}, `embermesh volume fill` brings it back"));
        }
    }
    imported.report("imported", output)
}

impl Imported {
    /// Returns whether the mesh has an entity of that name now.
    async fn add(
        &mut self,
        client: &Client,
        id: &EntityRef,
        body: Body,
        bundles: &[Bundle],
        overwrite: Overwrite,
        output: &mut Output<'_>,
    ) -> Result<bool, CommandError> {
        let restoring = resending(output, async |output| {
            // Also for an action that is there already, since the mesh may have lost its pieces.
            for bundle in bundles {
                bundle.upload(client, &id.namespace, output).await?;
            }
            Ok(restore(client, id, body.clone(), overwrite, output).await?)
        });
        let restored = match restoring.await {
            Err(CommandError::Client(error) | CommandError::Hinted(error, _))
                if error.status() == Some(StatusCode::CONFLICT) && overwrite == Overwrite::No =>
            {
                Ok(None)
            }
            restored => restored.map(Some),
        };
        let is_there = restored.is_ok();
        self.count(&id.to_string(), restored, output).map(|()| is_there)
    }

    /// `outcome` says whether it was written, and is `None` for a conflict. Fails if the node is gone, or the input is bad.
    fn count(
        &mut self,
        what: &str,
        outcome: Result<Option<bool>, CommandError>,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        match outcome {
            Ok(Some(true)) => self.written += 1,
            Ok(Some(false)) => self.unchanged += 1,
            Ok(None) => {
                self.conflicts += 1;
                output.remark(&format!("{what} exists with other content and stays; --overwrite replaces it"));
            }
            Err(CommandError::Hinted(error, hint)) => {
                output.remark(&format!("hint: {hint}"));
                return self.count(what, Err(error.into()), output);
            }
            Err(CommandError::Client(error)) if error.status().is_none() => return Err(error.into()),
            Err(error @ (CommandError::Client(_) | CommandError::Unavailable(_))) => {
                self.refused += 1;
                output.remark(&format!("{what} was refused: {error}"));
            }
            Err(other) => return Err(other),
        }
        Ok(())
    }

    fn report(&self, done: &str, output: &mut Output<'_>) -> Result<Exit, CommandError> {
        let Self { written, unchanged, conflicts, refused } = self;
        let text = || format!("{done} {written}, unchanged {unchanged}, in conflict {conflicts}, refused {refused}");
        output.answer(json!(self).to_string().as_bytes(), text)?;
        Ok(match (refused, conflicts) {
            (0, 0) => Exit::Ok,
            (0, _) => Exit::Conflict,
            _ => Exit::Failure,
        })
    }
}

/// Returns the number of entities.
async fn write_backup(
    client: &Client,
    args: &ExportArgs,
    to: impl Write,
    output: &mut Output<'_>,
) -> Result<usize, CommandError> {
    let listed = list(client).await?;
    if listed.unconfirmed && !args.skip_unavailable {
        let why = "this node knows no actions and has not heard from its mesh: ask another node, or export nothing with --skip-unavailable";
        return Err(CommandError::Conflict(why.to_owned()));
    }
    if listed.secrets > 0 {
        output.remark(&format!(
            "note: the backup lacks the secrets ({}): set them again after an import",
            listed.secrets
        ));
    }
    let (mut missing, mut bundles) = (BTreeMap::new(), bundles::Written::default());
    let (mut to, mut entities) = (BufWriter::new(to), 0);
    Line::EmbermeshBackup { format: FORMAT }.write(&mut to)?;
    for id in listed.entities {
        let with_bundles = async {
            let body = fetch(client, &id, true).await?;
            bundles.add(&body, Download { client, namespace: &id.namespace }, &mut to).await.map(|()| body)
        };
        match with_bundles.await {
            Ok(body) => {
                if volume_of(&body).is_some() {
                    output.remark(&format!(
                        "note: the backup lacks the files in the volume of {id}: save them with `embermesh volume save`"
                    ));
                }
                Line::Entity { id, body }.write(&mut to)?;
                entities += 1;
            }
            Err(CommandError::Client(error)) => match error.status() {
                Some(StatusCode::NOT_FOUND | StatusCode::SERVICE_UNAVAILABLE) if args.skip_unavailable => {
                    output.remark(&format!("{id} is left out: {error}"));
                }
                Some(StatusCode::NOT_FOUND) => drop(missing.insert(id.to_string(), error)),
                Some(StatusCode::SERVICE_UNAVAILABLE) => return Err(unavailable(&id, error)),
                _ => return Err(error.into()),
            },
            Err(other) => return Err(other),
        }
    }
    // Only an entity that is no longer listed was deleted meanwhile.
    if !missing.is_empty() {
        for id in list(client).await?.entities {
            if let Some(error) = missing.remove(&id.to_string()) {
                return Err(unavailable(&id, error));
            }
        }
    }
    Line::End { entities }.write(&mut to)?;
    to.flush()?;
    Ok(entities)
}

/// Returns whether the entity was written. An identical entity is skipped, so an interrupted import can be repeated.
async fn restore(
    client: &Client,
    id: &EntityRef,
    body: Body,
    overwrite: Overwrite,
    output: &mut Output<'_>,
) -> Result<bool, ClientError> {
    let (present, code_is_lost) = match fetch(client, id, true).await {
        Ok(present) if content(&present) == content(&body) => return Ok(false),
        Ok(present) => (Some(present), false),
        // Retry without the code: the mesh may have lost it, and the import must still work.
        Err(error) if error.status().is_some() => {
            (fetch(client, id, false).await.ok(), error.status() == Some(StatusCode::SERVICE_UNAVAILABLE))
        }
        Err(error) => return Err(error),
    };
    if present.as_ref().is_some_and(is_binding) && !is_binding(&body) {
        let error = "a binding has this name, and an update would keep it a binding: delete it first".to_owned();
        return Err(ClientError::Api { status: StatusCode::CONFLICT, error, code: None, retry_after: None });
    }
    let force = overwrite == Overwrite::Forced;
    let overwrite = overwrite != Overwrite::No;
    let before = present.clone().filter(|_| overwrite).map(Parts::from);
    let request = present.map_or_else(|| body.clone(), |present| replacement(&present, code_is_lost, &body));
    let path = format!("{}?overwrite={overwrite}&force={force}&code=false&check=false", path_of(id));
    let patience = if bundles::named_by(&body).is_empty() { 2 * client.deadline() } else { TRANSFER };
    match client.send(Method::PUT, &path, Some(&request), patience).await?.ok() {
        // A node stores code by its hash before it refuses the name. If that was the lost code, the action is whole.
        Err(conflict) if code_is_lost && conflict.status() == Some(StatusCode::CONFLICT) => {
            let restored = fetch(client, id, true).await.is_ok_and(|now| content(&now) == content(&body));
            if restored { Ok(true) } else { Err(conflict) }
        }
        Err(error) => Err(error),
        Ok(_) => {
            if let Some(before) = before {
                let after = client.get(&format!("{}?inherit=false&code=false", path_of(id))).await;
                before.tell_missing_in(after, &id.to_string(), output);
            }
            Ok(true)
        }
    }
}

/// The update that turns `present` into `wanted`. An update keeps the `main`, code, limits and annotations that it omits.
fn replacement(present: &Body, code_is_lost: bool, wanted: &Body) -> Body {
    let mut update = wanted.clone();
    if let Some(mut exec) = wanted.get("exec").and_then(Json::read::<Body>) {
        exec.entry("main".to_owned()).or_insert_with(|| Json::of(""));
        let has_code = |exec: Body| exec.contains_key("code") || exec.contains_key("bundle");
        if !exec.contains_key("bundle") && (code_is_lost || exec_of(present).is_some_and(has_code)) {
            exec.entry("code".to_owned()).or_insert_with(|| Json::of(""));
        }
        update.insert("exec".to_owned(), Json::of(&exec));
        let mut limits: Body = wanted.get("limits").and_then(Json::read).unwrap_or_default();
        for name in [Limits::INSTANCES, Limits::MIN_WARM] {
            limits.entry(name.to_owned()).or_insert_with(|| Json::of(&()));
        }
        update.insert("limits".to_owned(), Json::of(&limits));
    }
    if let Some(annotations) = present.get("annotations").and_then(Json::read::<Vec<KeyValue>>) {
        let keys: Vec<_> = annotations.into_iter().map(|annotation| annotation.key).collect();
        update.insert("delAnnotations".to_owned(), Json::of(&keys));
    }
    update
}

fn volume_of(body: &Body) -> Option<Volume> {
    body.get("exec")?.read::<Body>()?.get("service")?.read::<Body>()?.get("volume")?.read()
}

/// `None` also until a deployment has made the volume.
fn volume_id(body: &Body) -> Option<String> {
    Some(volume_of(body)?.place?.id)
}

/// The entity's `exec`, in which its volume, if it has one, is changed.
fn exec_with_volume(body: &Body, change: impl FnOnce(Volume) -> Volume) -> Option<Body> {
    let mut exec = exec_of(body)?;
    if let Some((mut service, volume)) = exec.get("service").and_then(Json::read::<Body>).zip(volume_of(body)) {
        service.insert("volume".to_owned(), Json::of(&change(volume)));
        exec.insert("service".to_owned(), Json::of(&service));
    }
    Some(exec)
}

fn annotations(body: &Body) -> Vec<KeyValue> {
    body.get("annotations").and_then(Json::read).unwrap_or_default()
}

/// The names of the secrets that an action gets.
fn secrets_of(body: &Body) -> Vec<String> {
    let variables = annotations(body).into_iter().find(|annotation| annotation.key == SECRET_ENV);
    let variables: BTreeMap<String, String> = variables.and_then(|it| it.value.read()).unwrap_or_default();
    let exec = body.get("exec").and_then(Json::read::<serde_json::Value>).unwrap_or_default();
    variables.into_values().chain(exec["service"]["stack"]["secret"].as_str().map(str::to_owned)).collect()
}

/// Omits empty code, because a container gets the same `/init` with empty code as with none.
fn exec_of(body: &Body) -> Option<Body> {
    let mut exec: Body = body.get("exec")?.read()?;
    exec.retain(|field, value| field != "code" || value.as_str() != Some(""));
    Some(exec)
}

async fn list(client: &Client) -> Result<Entities, CommandError> {
    Ok(client.get("/mesh/v1/entities").await?.parse()?)
}

fn unavailable(id: &EntityRef, error: ClientError) -> CommandError {
    CommandError::Hinted(error, format!("try again, or leave {id} out with --skip-unavailable"))
}

fn is_binding(body: &Body) -> bool {
    body.get("binding").and_then(Json::read::<EntityName>).is_some()
}

async fn fetch(client: &Client, id: &EntityRef, with_code: bool) -> Result<Body, ClientError> {
    client.get(&format!("{}?inherit=false&code={with_code}", path_of(id))).await?.parse()
}

/// The fields by which two entities are compared.
fn content(body: &Body) -> Body {
    let mut fields = body.clone();
    fields.remove("updated");
    // A volume moves without a change of its service.
    if let Some(exec) = exec_with_volume(body, |volume| Volume { place: None, ..volume }) {
        fields.insert("exec".to_owned(), Json::of(&exec));
    }
    fields.into_iter().map(|(field, value)| (field, value.compact())).collect()
}

fn path_of(id: &EntityRef) -> String {
    if id.collection == Collection::Limits {
        return limits::path(&id.namespace);
    }
    if id.collection == Collection::Schedules {
        return schedule::path(&id.namespace, &id.name);
    }
    let name: Vec<_> = id.name.split('/').map(encoded).collect();
    format!("/api/v1/namespaces/{}/{}s/{}", encoded(&id.namespace), id.collection.noun(), name.join("/"))
}

fn named_file(file: Option<&Path>) -> Result<Option<PathBuf>, CommandError> {
    let file = file.filter(|file| *file != Path::new("-"));
    file.map(|file| path::expand(file).map_err(|why| CommandError::Usage(format!("FILE {why}")))).transpose()
}
