//! Chooses a backup of a folder, or one service of it, and reads all its pieces before anything is restored.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use embermesh_node::security::trust::views::Backup;
use embermesh_store::volumes::Live;
use embermesh_types::action::Collection;
use embermesh_types::json::Json;
use embermesh_types::mesh_api::EntityRef;
use parking_lot::Mutex;

use super::file::Body;
use super::folder::{Contents, Entity, Folder, Gap, unless_damaged};
use super::ledger::{self, Ledger};
use super::password::Password;
use super::replacements::target_of;
use super::{secrets_of, volume_id};
use crate::commands::CommandError;
use crate::commands::cli::trust::RestoreArgs;
use crate::commands::cli::values::ActionName;
use crate::commands::client::Client;
use crate::commands::output::utc;

/// A revision is dated by the node that made it, and a backup by the host of the command.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// A backup whose every needed piece has been read and found right.
pub(crate) struct CheckedBackup {
    pub(crate) path: PathBuf,
    pub(super) folder: Arc<Mutex<Folder>>,
    pub(super) contents: Contents,
    /// The id of the mesh that made it.
    pub(super) mesh: Option<String>,
    /// The entities that are left out, and why.
    pub(crate) damaged: Vec<String>,
}

/// Why a backup can't be used.
pub(crate) struct Unusable {
    pub(crate) error: CommandError,
    /// The id of the mesh that made it, if it is its folder's newest.
    mesh: Option<String>,
}

impl From<CommandError> for Unusable {
    fn from(error: CommandError) -> Self {
        Self { error, mesh: None }
    }
}

impl Unusable {
    /// Tells `doctor`, if `path` names a backup of that node's mesh.
    pub(in crate::commands) async fn tell(&self, client: &Client, path: &Path) -> Result<(), CommandError> {
        if Ledger::fetch(client).await?.0.has_id(self.mesh.as_deref()) {
            let (folder, _) = Folder::split(path);
            ledger::note_problem(client, folder, "the check of the last backup", &self.error.to_string()).await?;
        }
        Ok(())
    }

    pub(crate) fn concerns_a_mesh(&self) -> bool {
        self.mesh.is_some()
    }
}

impl CheckedBackup {
    /// `args.file` is one of a folder's backups, or the folder, for the newest one that has what is asked for.
    pub(crate) fn open(args: &RestoreArgs, password_file: &Path) -> Result<Self, Unusable> {
        let (place, named) = Folder::split(&args.file);
        let given = args.file.display();
        if !Folder::exists(place) {
            let why = format!("{given} is no folder of `embermesh backup`; a single file needs no --password-file");
            return Err(CommandError::Input(why).into());
        }
        let unreadable = |error: io::Error| CommandError::Input(format!("{given} can't be read: {error}"));
        let mut folder = Folder::open_to_read(place, &Password::read(password_file)?).map_err(unreadable)?;
        let all = folder.backups().map_err(unreadable)?;
        let name = named.or(all.last().map(String::as_str)).filter(|name| folder.path_of(name).exists());
        let name = name.ok_or_else(|| unreadable(io::Error::other("no such backup has been completed")))?;
        let name = match &args.service {
            Some(service) => choose_for(service, &mut folder, &all, name, named.is_some())?,
            None => name,
        };
        let path = folder.path_of(name);
        // A backup whose own file is damaged is taken for one of the mesh that made those before it.
        let mut roots = all.iter().rev().filter_map(|name| folder.root(name).ok());
        let of_newest = roots.next().and_then(|root| root.mesh).filter(|_| all.last().is_some_and(|it| it == name));
        let refusal = |why: String| {
            let why = format!(
                "{} can't be restored, and nothing was changed: {why}. If its mesh still runs, the next backup is whole",
                path.display()
            );
            Unusable { error: CommandError::Input(why), mesh: of_newest.clone() }
        };
        let unusable = |error: io::Error| refusal(format!("{error}. Name an older backup beside it"));
        let mesh = folder.root(name).map_err(unusable)?.mesh;
        let mut contents = folder.contents(name).map_err(unusable)?;
        // A backup may have the ledger's entries among its secrets, and they are not restored.
        contents.extras.secrets.retain(|secret| !ledger::is_entry(secret));
        if let Some(service) = &args.service {
            narrow(&mut contents, service, &mut folder).map_err(unusable)?;
        }
        let damaged = drop_damaged(&mut contents, &mut folder);
        if !damaged.is_empty() && !args.skip_damaged {
            let all = damaged.join("; ");
            return Err(refusal(format!("{all}. Name an older backup beside it, or give --skip-damaged")));
        }
        if mesh.is_none() {
            add_unnoted_gaps(&mut contents, &mut folder).map_err(unusable)?;
        }
        Ok(Self { path, folder: Arc::new(folder.into()), contents, mesh, damaged })
    }

    /// What the mesh had, and the backup lacks or has only in an earlier state.
    pub(crate) fn gaps(&self) -> Vec<&str> {
        self.contents.gaps.iter().map(|gap| gap.message.as_str()).collect()
    }

    pub(crate) fn identity(&self) -> Option<Backup> {
        self.contents.identity.as_ref()?.read()
    }
}

/// The `wanted` backup if it has the service. Otherwise the newest that has it, unless the user has named the backup.
fn choose_for<'a>(
    service: &ActionName,
    folder: &mut Folder,
    all: &'a [String],
    wanted: &'a str,
    is_named: bool,
) -> Result<&'a str, CommandError> {
    let path = folder.path_of(wanted);
    let mut has_it = |name: &str| {
        let contents = unless_damaged(folder.contents(name)).ok()??;
        Some(contents.entities.iter().any(|entity| is_service(&entity.id, service)))
    };
    // The caller tells of damage.
    if has_it(wanted) != Some(false) {
        return Ok(wanted);
    }
    let lack = format!("{} has no service {service}", path.display());
    match all.iter().rfind(|name| has_it(name) == Some(true)) {
        None => Err(CommandError::Usage(format!("{lack}, nor has any backup beside it: give /NAMESPACE/NAME"))),
        Some(other) if is_named => Err(CommandError::Usage(format!("{lack}: name {other} beside it, which has"))),
        Some(earlier) => {
            eprintln!("note: {lack}, so it comes from the earlier backup {earlier}");
            Ok(earlier)
        }
    }
}

fn is_service(EntityRef { collection, namespace, name }: &EntityRef, service: &ActionName) -> bool {
    let is_in_namespace = *namespace == service.namespace || (service.namespace == "_" && namespace == "guest");
    *collection == Collection::Actions && is_in_namespace && *name == service.name
}

/// Keeps only the service, its package, its secrets and its schedules.
fn narrow(contents: &mut Contents, service: &ActionName, folder: &mut Folder) -> io::Result<()> {
    let found = contents.entities.iter().find(|entity| is_service(&entity.id, service));
    let Entity { id, body, .. } = found.cloned().ok_or(io::ErrorKind::NotFound)?;
    let secrets = secrets_of(&folder.get(&body)?);
    contents.extras.secrets.retain(|it| it.namespace == id.namespace && secrets.contains(&it.name));
    let mut kept = Vec::new();
    for entity in contents.entities.drain(..).filter(|entity| entity.id.namespace == id.namespace) {
        let is_its = match entity.id.collection {
            Collection::Packages => id.name.split_once('/').is_some_and(|(package, _)| package == entity.id.name),
            Collection::Schedules => {
                target_of(&entity.id, &folder.get(&entity.body)?) == Some(format!("{}/{}", id.namespace, id.name))
            }
            _ => entity.is(&id),
        };
        kept.extend(is_its.then_some(entity));
    }
    contents.gaps.retain(|gap| kept.iter().any(|entity| entity.is(&gap.id)));
    contents.entities = kept;
    contents.identity = None;
    Ok(())
}

/// Reads all pieces. Takes the entities that need a damaged one out, and names them.
fn drop_damaged(contents: &mut Contents, folder: &mut Folder) -> Vec<String> {
    let mut check = |entities: &[Entity]| {
        let mut live = Live::default();
        entities.iter().try_for_each(|entity| folder.add_needs(entity, &contents.bundles, &mut live))?;
        folder.packs.check(&live.hashes)
    };
    let mut damaged = Vec::new();
    // Entities share pieces, so one pass over all of them is quicker.
    if check(&contents.entities).is_err() {
        contents.entities.retain(|entity| {
            let checked = check(std::slice::from_ref(entity));
            checked.inspect_err(|error| damaged.push(format!("for {}, {error}", entity.id))).is_ok()
        });
    }
    damaged
}

/// Finds the gaps of a backup that has noted none. A service shows one if it has no files, or files from before its code.
fn add_unnoted_gaps(contents: &mut Contents, folder: &mut Folder) -> io::Result<()> {
    for Entity { id, body, volume, .. } in contents.entities.iter().filter(|it| it.id.collection == Collection::Actions)
    {
        let body: Body = folder.get(body)?;
        let updated_ms = body.get("updated").and_then(Json::read).unwrap_or(0);
        let instead = match volume {
            None if volume_id(&body).is_some() => "lacks it".to_owned(),
            Some(saved) if saved.saved_ms + CLOCK_TOLERANCE_MS < updated_ms => {
                format!("has that of {}, which is older than its code", utc(saved.saved_ms))
            }
            _ => continue,
        };
        let message = format!("the volume of {id} was not saved. The backup {instead}");
        contents.gaps.push(Gap { id: id.clone(), message });
    }
    Ok(())
}
