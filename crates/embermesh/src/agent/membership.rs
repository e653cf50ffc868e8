//! Keeps a member of a secured mesh from starting less strict because its files are lost.
//!
//! A data folder without credentials looks like that of an open node. The traces of a membership tell the two apart.
//! Some lie in the folder. The host's mark and the generated unit outlast it.

use std::env;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{self, Path, PathBuf};

use anyhow::Context as _;
use embermesh_host::data_dir::{create_folder_durably, write_durably};
use embermesh_node::config::{ListenSection, NodeConfig, host};
use embermesh_node::security::trust::enrol::{enrolled, member_mark, remains_of_credentials};

use crate::agent::launch::systemd;
use crate::agent::settings;
use crate::commands::cli::AgentArgs;

/// The marks of root's nodes. They are not under `/var`, which may be on the disk that is lost.
const SYSTEM_MARKS: &str = "/etc/embermesh/members";

/// Why a member does not start. No restart mends it.
#[derive(Debug, thiserror::Error)]
#[error("{found}: {mend}")]
pub(crate) struct Loss {
    pub(crate) found: String,
    pub(crate) mend: String,
}

/// Fails if the node was a member, and has lost its credentials or its settings.
pub(crate) fn check(config: &NodeConfig, args: &AgentArgs) -> Result<(), Loss> {
    let folder = &config.node.data_dir;
    let damage = match enrolled(folder) {
        Ok(Some(_)) => return check_settings(config, args),
        Ok(None) => None,
        Err(error) => Some(error),
    };
    let traces = traces(folder);
    if traces.is_empty() && !args.secured {
        return Ok(());
    }
    let state = damage.map_or_else(|| "are missing".to_owned(), |error| format!("are unusable ({error})"));
    let removals = (!traces.is_empty()).then(|| {
        let paths: Vec<_> = traces.iter().map(|trace| trace.display().to_string()).collect();
        format!("remove {}", paths.join(", "))
    });
    let to_open: Vec<_> = args.secured.then(|| "leave out --secured".to_owned()).into_iter().chain(removals).collect();
    Err(Loss {
        found: format!(
            "this node was a member of a secured mesh, but the credentials in its data folder {} {state}. It does not \
             start as an open node, where every user of this host could run code",
            folder.display()
        ),
        mend: format!(
            "if the folder's disk is not mounted, mount it and start again. To join again, run `embermesh eject NODE` \
             and `embermesh token` at an issuer, and the printed `embermesh join` here, with this node's flags. If this \
             was the only issuer, run `embermesh restore FILE` with a backup, or `embermesh init` for a new mesh. To \
             run an open node on purpose, {}",
            to_open.join(", and ")
        ),
    })
}

/// The files that show that the folder's node is or was a member.
pub(crate) fn traces(folder: &Path) -> Vec<PathBuf> {
    let names = names_of(folder);
    let host_marks = names.iter().flat_map(|name| mark_folders().map(|marks| host_mark(&marks, name)));
    let marks = host_marks.chain([member_mark(folder)]).filter(|mark| mark.symlink_metadata().is_ok());
    let units = names.iter().flat_map(|name| systemd::generated_for(name));
    marks.chain(units).chain(remains_of_credentials(folder)).chain(settings::generated_file(folder)).collect()
}

/// Marks the folder as a member's, in the folder and on the host.
pub(crate) fn remember(folder: &Path) -> anyhow::Result<()> {
    let in_folder = mark_folder(folder);
    let Some(own) = mark_folders().next() else { return in_folder };
    // A mark would outlast a throw-away folder for ever.
    for name in names_of(folder).iter().filter(|name| !is_temporary(name) || is_temporary(&own)) {
        if !mark_folders().any(|marks| host_mark(&marks, name).exists()) {
            create_folder_durably(&own, 0o777).and_then(|()| write_mark(&host_mark(&own, name), name)).with_context(|| {
                format!(
                    "{} can't be written, so the loss of the data folder may go unnoticed unless the agent is started \
                     with --secured",
                    own.display()
                )
            })?;
        }
    }
    in_folder
}

pub(crate) fn mark_folder(folder: &Path) -> anyhow::Result<()> {
    let mark = member_mark(folder);
    if mark.exists() {
        return Ok(());
    }
    write_mark(&mark, folder).with_context(|| format!("{} can't be written", mark.display()))
}

/// The defaults may be less strict than the lost settings, such as `engine.confinement` or `engine.kind`.
fn check_settings(config: &NodeConfig, args: &AgentArgs) -> Result<(), Loss> {
    let folder = &config.node.data_dir;
    if settings::are_saved(folder) || settings::come_from_another_file(folder, args) {
        return Ok(());
    }
    let found =
        format!("this member's settings are lost ({} is missing or empty)", settings::saved_file(folder).display());
    // An operator may keep all settings in flags or variables. The mesh address is then among them.
    if args.mesh.is_some() || config.listen.mesh != ListenSection::default().mesh {
        tracing::warn!("{found}: only flags, variables and defaults apply");
        return Ok(());
    }
    let mend =
        "put the file back, or repeat `embermesh init` or `join` with this node's flags (a member needs no token)";
    Err(Loss { found, mend: mend.to_owned() })
}

/// Where the host's marks may be. This user writes to the first.
fn mark_folders() -> impl Iterator<Item = PathBuf> {
    let standard = host::standard_data_dir().filter(|folder| folder != Path::new(host::SYSTEM_DATA_DIR));
    standard.map(|folder| folder.with_file_name("embermesh-members")).into_iter().chain([SYSTEM_MARKS.into()])
}

fn host_mark(marks: &Path, name: &Path) -> PathBuf {
    marks.join(&blake3::hash(name.as_os_str().as_bytes()).to_hex()[..32])
}

/// Only the existence of a mark counts. Its text is for the operator.
fn write_mark(mark: &Path, folder: &Path) -> std::io::Result<()> {
    let text = format!("The node in {} is a member of a secured mesh, and never starts open.\n", folder.display());
    write_durably(mark, text.as_bytes())
}

/// The folder's absolute path as given, and without symbolic links. Either the link or its target may be lost.
fn names_of(folder: &Path) -> Vec<PathBuf> {
    let Ok(given) = path::absolute(folder) else { return Vec::new() };
    let real = given.ancestors().find_map(|part| Some(part.canonicalize().ok()?.join(given.strip_prefix(part).ok()?)));
    // Collecting the components drops a trailing slash.
    let mut names: Vec<PathBuf> = real.iter().chain([&given]).map(|name| name.components().collect()).collect();
    names.dedup();
    names
}

fn is_temporary(path: &Path) -> bool {
    let places = [env::temp_dir(), "/tmp".into(), "/var/tmp".into(), "/dev/shm".into()];
    places.iter().flat_map(|place| names_of(place)).any(|place| path.starts_with(place))
}
