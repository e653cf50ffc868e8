//! Reads the data of a Compose project that runs on this machine's Docker, as the tar of its stack's volume.
//!
//! `docker cp` reads the files, so this works without root, and with a Docker on another host.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Seek as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use embermesh_engine::local_data::is_scratch;
use embermesh_types::stack::{Stack, place_of_anonymous};
use serde::Deserialize;
use tar::{EntryType, Header};

use super::files::{holds_project, is_private_folder};
use super::{Project, QUERY};
use crate::commands::CommandError;
use crate::commands::bundle::large_file;
use crate::commands::deploy::docker;
use crate::commands::folder::{apart, has_mesh_keys, unusable};

/// Sixty members may take ten minutes each, but they stop side by side.
const STOP: Duration = Duration::from_hours(1);
/// `docker cp` is given up when it has sent nothing for so long.
const SILENCE: Duration = Duration::from_mins(5);

/// What `docker inspect` says.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Mount {
    #[serde(rename = "Type")]
    kind: String,
    #[serde(default)]
    source: PathBuf,
    destination: PathBuf,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    name: String,
    mounts: Vec<Mount>,
}

/// Where a project has the data of a stack.
#[derive(Default)]
pub(in crate::commands) struct Data {
    /// Their names in Docker.
    pub(in crate::commands) containers: Vec<String>,
    services: Vec<String>,
    /// By their places in the stack's volume.
    origins: BTreeMap<PathBuf, Origin>,
}

/// Where the files for one place of the volume are.
struct Origin {
    container: String,
    path: PathBuf,
    /// The folder of a bind mount.
    source: Option<PathBuf>,
    /// All mounts of that container.
    mounted: Vec<PathBuf>,
}

impl Project {
    /// Fails unless each member has its container here.
    pub(in crate::commands) async fn find_data(&self, stack: &Stack) -> Result<Data, CommandError> {
        let mut data = Data { services: stack.members.keys().cloned().collect(), ..Data::default() };
        for (name, member) in &stack.members {
            let (ids, _) = self.run(&["ps", "--all", "--quiet", "--", name], QUERY).await?;
            let container = String::from_utf8_lossy(&ids).lines().next().map(str::to_owned).ok_or_else(|| {
                CommandError::Input(format!(
                    "the service {name} has no container here: run `docker compose create` first"
                ))
            })?;
            let Container { name: known_as, mounts } = inspect(&container).await.map_err(unusable)?;
            data.containers.push(known_as.trim_prefix('/').to_owned());
            let mounted = Vec::from_iter(mounts.iter().map(|mount| mount.destination.clone()));
            for Mount { kind, source, destination: path } in mounts {
                let shown = path.to_string_lossy();
                let place = match member.mounts.get(&*shown) {
                    Some(mount) => mount.kept.clone(),
                    None => (kind == "volume" && !is_scratch(&path)).then(|| place_of_anonymous(name, &shown)),
                };
                if let Some(place) = place {
                    data.origins.entry(place.into()).or_insert(Origin {
                        container: container.clone(),
                        path,
                        source: (kind == "bind").then_some(source),
                        mounted: mounted.clone(),
                    });
                }
            }
        }
        Ok(data)
    }

    /// Stops the project first, since the files of a running database are not whole.
    pub(in crate::commands) async fn stop_and_read(
        &self,
        Data { services, origins, .. }: Data,
    ) -> Result<File, CommandError> {
        self.run(&["stop"], STOP).await?;
        // That has left out the services of profiles.
        self.run(&Vec::from_iter(["stop", "--"].into_iter().chain(services.iter().map(String::as_str))), STOP).await?;
        apart(move || tar_of(&origins))
            .await
            .map_err(|error| CommandError::Input(format!("the project's data can't be read: {error}")))
    }
}

async fn inspect(container: &str) -> io::Result<Container> {
    let said = docker(&["container", "inspect", container], Stdio::piped(), QUERY).await?;
    let [container] = serde_json::from_slice(&said)?;
    Ok(container)
}

fn tar_of(origins: &BTreeMap<PathBuf, Origin>) -> io::Result<File> {
    let mut archive = tar::Builder::new(BufWriter::new(large_file()?));
    let outermost = origins.keys().filter(|place| !place.ancestors().skip(1).any(|outer| origins.contains_key(outer)));
    let folders = outermost.flat_map(|place| place.ancestors().skip(1)).chain([Path::new("")]);
    for folder in BTreeSet::from_iter(folders) {
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Directory);
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(0);
        archive.append_data(&mut header, Path::new(".").join(folder), io::empty())?;
    }
    for (place, origin) in origins {
        let source = format!("{}:{}", origin.container, origin.path.display());
        // A pipe has no timeout.
        let (mut files, its_end) = UnixStream::pair()?;
        files.set_read_timeout(Some(SILENCE))?;
        let mut copy = Command::new("docker")
            .args(["cp", "--follow-link", &source, "-"])
            .stdout(OwnedFd::from(its_end))
            .spawn()?;
        let appended =
            append(&mut archive, &mut files, place, origins).and_then(|()| io::copy(&mut files, &mut io::sink()));
        if appended.is_err() {
            copy.kill()?;
        }
        let status = copy.wait()?;
        appended.map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => io::Error::other(format!("`docker cp` has sent nothing for {SILENCE:?}")),
            _ => error,
        })?;
        if !status.success() {
            return Err(io::Error::other(format!("`docker cp` has failed for {}", origin.path.display())));
        }
    }
    let mut file = archive.into_inner()?.into_inner()?;
    file.rewind().map(|()| file)
}

/// Leaves out what belongs to another mount of the container, or to another place, keys of a mesh, and what is private in the
/// project's folder.
fn append(
    to: &mut tar::Builder<impl io::Write>,
    from: impl io::Read,
    place: &Path,
    origins: &BTreeMap<PathBuf, Origin>,
) -> io::Result<()> {
    let origin = &origins[place];
    let inner_mounts = origin.mounted.iter().filter_map(|other| other.strip_prefix(&origin.path).ok());
    let inner_places = origins.keys().filter_map(|other| other.strip_prefix(place).ok());
    let mut left_out = Vec::from_iter(inner_mounts.chain(inner_places).map(Path::to_owned));
    left_out.retain(|below| !below.as_os_str().is_empty());
    let without_top = |path: &Path| PathBuf::from_iter(path.iter().skip(1));
    let in_place = |below: &Path| PathBuf::from_iter(place.iter().chain(below));
    for entry in tar::Archive::new(from).entries()? {
        let entry = entry?;
        let (below, mut header) = (without_top(&entry.path()?), entry.header().clone());
        let here = origin.source.as_ref().map(|source| source.join(&below));
        if here.is_some_and(|here| here.symlink_metadata().is_ok_and(|about| has_mesh_keys(&here, &about))) {
            left_out.push(below.clone());
        }
        if left_out.iter().any(|other| below.starts_with(other))
            || holds_project(place) && below.ancestors().any(is_private_folder)
        {
            continue;
        }
        header.set_size(entry.size());
        match entry.link_name()?.map(|target| target.into_owned()) {
            Some(target) if header.entry_type() == EntryType::Link => {
                to.append_link(&mut header, in_place(&below), in_place(&without_top(&target)))?
            }
            Some(target) => to.append_link(&mut header, in_place(&below), target)?,
            None => to.append_data(&mut header, in_place(&below), entry)?,
        }
    }
    Ok(())
}
