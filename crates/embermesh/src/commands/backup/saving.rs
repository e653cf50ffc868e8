//! `backup FOLDER`: saves the whole mesh, if the folder is that mesh's and has room. `doctor` learns how that has ended.

use std::io;
use std::path::{Path, PathBuf};

use embermesh_host::clock::wall_ms;
use embermesh_host::data_dir::is_full;
use embermesh_types::json::Json;
use embermesh_types::mesh_api::Status;
use hyper::StatusCode;
use serde_json::json;

use super::fetching::Fetching;
use super::folder::{Contents, Folder};
use super::history::{History, Writer};
use super::ledger::{self, Ledger};
use super::password::Password;
use super::retention::{Listed, Owner};
use super::{list, pruning};
use crate::commands::client::Client;
use crate::commands::output::{Output, human_bytes};
use crate::commands::{CommandError, Exit};

/// Each further attempt follows a full disk, and the room that was made for it.
const MOST_ATTEMPTS: usize = 3;

struct Saving<'a> {
    client: &'a Client,
    path: &'a Path,
    identity: Option<Json>,
}

/// A backup that is on the disk.
struct Saved {
    name: String,
    path: PathBuf,
    contents: Contents,
    written_bytes: u64,
}

pub(in crate::commands) async fn save(
    client: &Client,
    path: &Path,
    password_file: &Path,
    may_begin_anew: bool,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    if path == Path::new("-") {
        return Err(CommandError::Usage("a whole backup is a folder, and can't go to standard output".to_owned()));
    }
    let (ledger, _) = Ledger::fetch(client).await?;
    let saving = Saving { client, path, identity: identity(client).await? };
    let saved = Box::pin(saving.run(ledger, password_file, may_begin_anew, output)).await;
    let problem = match &saved {
        Ok(saved) => saved.contents.gaps.first().map(|gap| gap.message.clone()),
        Err(CommandError::Usage(_)) => return saved.map(|_| Exit::Usage),
        Err(error) => Some(error.to_string()),
    };
    let noted = match &problem {
        Some(why) => ledger::note_problem(client, path, "the last backup", why).await,
        None => ledger::note_success(client, path).await,
    };
    let reported = report(&saved?, output);
    if let Err(error) = noted {
        output.remark(&format!("warning: `doctor` will not know of this backup: {error}"));
    }
    if problem.is_some() { Ok(Exit::Unavailable) } else { Ok(reported.map(|()| Exit::Ok)?) }
}

impl Saving<'_> {
    async fn run(
        &self,
        mut ledger: Ledger,
        password_file: &Path,
        may_begin_anew: bool,
        output: &mut Output<'_>,
    ) -> Result<Saved, CommandError> {
        let listed = list(self.client).await?;
        if listed.unconfirmed {
            return Err(CommandError::Conflict(
                "this node knows no actions and has not heard from its mesh".to_owned(),
            ));
        }
        let is_new = !Folder::exists(self.path);
        if is_new && !may_begin_anew {
            self.check_not_lost(&ledger, password_file).await?;
        }
        let password = Password::read_or_make(password_file, self.path, output)?;
        let mut folder = Folder::open_to_write(self.path, &password).map_err(|error| self.unusable(error))?;
        if is_new {
            output.remark(&format!("note: {} is a new folder of backups", self.path.display()));
        }
        let writer = Writer {
            client: self.client,
            ledger: &ledger,
            identity: self.identity.as_ref(),
            entities: &listed.entities,
        };
        let history = History::read(&mut folder, &writer).await.map_err(|error| self.unusable(error))?;
        if let Some(objection) = history.objection(&writer) {
            return Err(CommandError::Conflict(format!(
                "{} takes no backup, since {objection}: name another folder, or `embermesh restore` this one first",
                self.path.display()
            )));
        }
        let mesh = ledger.id(self.client).await?;
        ledger.add_folder(self.client, self.path).await?;

        let mut all = history.listed();
        let saved = self.write_with_room(&mut folder, &history, &mut all, &mesh, output).await;
        if saved.is_err() {
            // What it has written may have filled the disk.
            folder.reopen().and_then(|()| folder.collect()).ok();
        }
        let saved = saved?;
        all.push(Listed { name: saved.name.clone(), owner: Owner::Own, is_complete: saved.contents.gaps.is_empty() });
        if let Err(error) = folder.reopen().and_then(|()| pruning::prune(&mut folder, &all)) {
            output.remark(&format!("warning: the room of old backups was not freed: {error}"));
        }
        Ok(saved)
    }

    /// The folder of a disk that is not mounted looks like one that has never been there.
    async fn check_not_lost(&self, ledger: &Ledger, password_file: &Path) -> Result<(), CommandError> {
        let path = self.path.display();
        let found = if ledger.has_folder(self.path) {
            format!("this mesh has had backups in {path}, and none is there now")
        } else if ledger.folders.is_empty() && password_file.exists() && self.has_made_backups().await? {
            // The ledger has no paths of those backups.
            format!("this mesh has made backups before, and none is in {path}")
        } else {
            return Ok(());
        };
        Err(CommandError::Conflict(format!("{found}: mount its disk, or begin anew with --new-folder")))
    }

    async fn has_made_backups(&self) -> Result<bool, CommandError> {
        let status: Status = self.client.get("/mesh/v1/status").await?.parse()?;
        Ok(status.last_backup_ms.is_some())
    }

    /// Takes the backups that it removes for room out of `all`.
    async fn write_with_room(
        &self,
        folder: &mut Folder,
        history: &History,
        all: &mut Vec<Listed>,
        mesh: &str,
        output: &mut Output<'_>,
    ) -> Result<Saved, CommandError> {
        let mut attempts = 1;
        loop {
            folder.packs.measure_overflow();
            for file in folder.packs.scrub().map_err(|error| self.unusable(error))? {
                output.remark(&format!(
                    "warning: {} was damaged, so check its disk. This backup fetches anew what it needs of that; older ones may stay damaged",
                    file.display()
                ));
            }
            let mut contents = Fetching::new(self.client, folder, history).run().await?;
            contents.identity.clone_from(&self.identity);
            match folder.commit(&contents, mesh, wall_ms()) {
                Ok(name) => {
                    let written_bytes = folder.packs.written_bytes();
                    return Ok(Saved { path: folder.path_of(&name), name, contents, written_bytes });
                }
                Err(error) if is_full(&error) && attempts < MOST_ATTEMPTS => attempts += 1,
                Err(error) => return Err(self.unusable(error)),
            }
            let removed = pruning::make_room(folder, all).map_err(|error| self.unusable(error))?;
            if !removed.is_empty() {
                output
                    .remark(&format!("warning: the disk is full, so these backups made room: {}", removed.join(", ")));
            }
            all.retain(|backup| !removed.contains(&backup.name));
            folder.reopen().map_err(|error| self.unusable(error))?;
        }
    }

    fn unusable(&self, error: io::Error) -> CommandError {
        CommandError::Input(format!("{} can't take the backup: {error}", self.path.display()))
    }
}

/// `None` in an open mesh.
async fn identity(client: &Client) -> Result<Option<Json>, CommandError> {
    match client.get("/mesh/v1/trust").await {
        Err(error) if error.status() == Some(StatusCode::CONFLICT) => Ok(None),
        _ => Ok(Some(client.get("/mesh/v1/trust/backup").await?.parse()?)),
    }
}

fn report(Saved { path, contents, written_bytes, .. }: &Saved, output: &mut Output<'_>) -> io::Result<()> {
    let entities = contents.entities.len();
    let secrets = contents.extras.secrets.len();
    let volumes = contents.entities.iter().filter(|entity| entity.volume.is_some()).count();
    let failures = Vec::from_iter(contents.gaps.iter().map(|gap| &gap.message));
    let json = json!({
        "backup": path.to_string_lossy(), "entities": entities, "secrets": secrets, "volumes": volumes,
        "written_bytes": written_bytes, "errors": failures,
    });
    failures.iter().for_each(|failure| output.remark(&format!("error: {failure}")));
    output.answer(json.to_string().as_bytes(), || {
        let written = human_bytes(*written_bytes);
        format!(
            "saved {entities} entities, {secrets} secrets and {volumes} volumes as {}; {written} were new",
            path.display()
        )
    })
}
