//! What an image's container has written outside its volume: finds its databases, and copies its folders into a new volume.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bollard::body_try_stream;
use bollard::models::{ChangeType, ContainerInspectResponse, HostConfig, MountPoint};
use bollard::query_parameters::{DownloadFromContainerOptionsBuilder, UploadToContainerOptionsBuilder};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Container;
use super::volume::{RealPaths, create_unstarted, follow_links};
use crate::EngineError;
use crate::docker::api::Failure;
use crate::docker::engine::Shared;
use crate::docker::spec::{self, Access};
use crate::local_data::{self, MOST_NAMED, Tree, is_named_as_data, is_scratch, may_be_missed};
use crate::service::VolumeSpec;

/// Docker compares all of a container's files with those of its image.
const CHANGES_TIMEOUT: Duration = Duration::from_secs(120);
/// Docker mounts this into a one-off container.
const INIT_PROGRAM: &str = "docker-init";
/// For one folder.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);

impl Container {
    /// Any file in a `VOLUME` that the service's volume does not keep counts too, since the image says that it is data.
    pub(in crate::docker) async fn databases(&self, engine: &Shared) -> Result<Vec<PathBuf>, EngineError> {
        let mut all = Vec::new();
        for (member, id) in self.programs()? {
            let named =
                |path: PathBuf| member.map(|member| format!("{member}:{}", path.display()).into()).unwrap_or(path);
            all.extend(databases_in(engine, id).await?.into_iter().map(named));
        }
        Ok(all)
    }

    /// For a one-off container, whose command is the only program that has run in it.
    pub(in crate::docker) async fn written_since(
        &self,
        engine: &Shared,
        since: SystemTime,
    ) -> Result<Vec<PathBuf>, EngineError> {
        let id = self.docker_id().ok_or_else(EngineError::starting)?;
        let mounts = engine.api.inspect(id).await?.mounts.unwrap_or_default();
        let changed = BTreeSet::from_iter(changed_paths(engine, id).await?);
        // Docker also lists the folders around each change, and the mount points that it has made.
        let folders = BTreeSet::from_iter(changed.iter().filter_map(|path| path.parent()));
        let is_dockers = |path: &Path| {
            let mut points = mounts.iter().filter_map(|mount| mount.destination.as_deref());
            path.ends_with(INIT_PROGRAM) || points.any(|point| path == Path::new(point))
        };
        let files =
            changed.iter().filter(|path| !folders.contains(path.as_path()) && !is_dockers(path) && may_be_missed(path));
        let in_layer = Vec::from_iter(files.take(MOST_NAMED).cloned());
        let search = move || {
            let trees = anonymous_volumes(mounts);
            Vec::from_iter(trees.flat_map(|tree| tree.written_since(since).unwrap_or_default()))
        };
        Ok([in_layer, spawn_blocking(search).await.map_err(|_| EngineError::shutting_down())?].concat())
    }

    pub(in crate::docker) async fn copy_to_volume(
        self: Arc<Self>,
        engine: Arc<Shared>,
        volume: &VolumeSpec,
    ) -> Result<String, EngineError> {
        let id = self.docker_id().ok_or_else(|| EngineError::Unknown(self.id.to_string()))?.to_owned();
        let inspected = engine.api.inspect(&id).await?;
        let host_name = inspected.config.and_then(|config| config.hostname).unwrap_or_default();
        let copy = copy_folders(engine.clone(), id, inspected.image, volume.clone());
        if inspected.state.is_none_or(|state| state.running != Some(true)) {
            copy.await?;
            return Ok(host_name);
        }
        let (done, outcome) = oneshot::channel();
        let runtime = Handle::current();
        self.while_frozen(engine, Box::new(move || drop(done.send(runtime.block_on(copy))))).await?;
        outcome.await.map_err(|_| EngineError::Indeterminate("the copy has broken off".to_owned()))??;
        Ok(host_name)
    }
}

async fn databases_in(engine: &Shared, id: &str) -> Result<Vec<PathBuf>, EngineError> {
    let inspected = match engine.api.inspect(id).await {
        Err(Failure::Missing(text)) => return Err(EngineError::Died(text)),
        inspected => inspected?,
    };
    let search = move || {
        let in_layer = writable_layer(&inspected).and_then(|top| Tree::new(top, "/").databases().ok());
        (in_layer, in_anonymous_volumes(inspected))
    };
    let (in_layer, in_volumes) = spawn_blocking(search).await.map_err(|_| EngineError::shutting_down())?;
    let in_layer = match in_layer {
        Some(found) => found,
        None => changed_databases(engine, id).await?,
    };
    Ok([in_volumes, in_layer].concat())
}

/// Docker names the folder of its own storage drivers. With the containerd image store, only the container's mounts do.
fn writable_layer(inspected: &ContainerInspectResponse) -> Option<PathBuf> {
    let of_driver = inspected.graph_driver.as_ref().and_then(|driver| driver.data.get("UpperDir").cloned());
    let of_mount = || {
        let mounts = fs::read_to_string(format!("/proc/{}/mounts", inspected.state.as_ref()?.pid?)).ok()?;
        let options = mounts.lines().find_map(|line| line.strip_prefix("overlay / overlay "))?;
        Some(options.split([',', ' ']).find_map(|option| option.strip_prefix("upperdir="))?.to_owned())
    };
    of_driver.or_else(of_mount).map(PathBuf::from).filter(|top| top.is_dir())
}

fn in_anonymous_volumes(inspected: ContainerInspectResponse) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for tree in anonymous_volumes(inspected.mounts.unwrap_or_default()) {
        if is_scratch(&tree.shown) {
            found.extend(tree.databases().unwrap_or_default());
        } else if !tree.top.is_dir() || tree.has_written_files().unwrap_or(true) {
            found.push(tree.shown);
        }
    }
    found
}

/// Only Docker's own volumes have a name.
fn anonymous_volumes(mounts: Vec<MountPoint>) -> impl Iterator<Item = Tree> {
    let named = mounts.into_iter().filter(|mount| mount.name.is_some());
    named.map(|mount| Tree::new(mount.source.unwrap_or_default(), mount.destination.unwrap_or_default()))
}

/// For an agent that can't read Docker's folder. It gets only names.
async fn changed_databases(engine: &Shared, id: &str) -> Result<Vec<PathBuf>, Failure> {
    let paths = changed_paths(engine, id).await?.into_iter();
    Ok(paths.filter(|path| is_named_as_data(path)).take(MOST_NAMED).collect())
}

/// What is new or changed, compared with the image.
async fn changed_paths(engine: &Shared, id: &str) -> Result<Vec<PathBuf>, Failure> {
    let changes = engine.api.within(CHANGES_TIMEOUT, engine.api.docker().container_changes(id)).await?;
    let present = changes.into_iter().flatten().filter(|change| change.kind != ChangeType::_2);
    Ok(present.map(|change| PathBuf::from(change.path)).collect())
}

async fn copy_folders(
    engine: Arc<Shared>,
    id: String,
    image: Option<String>,
    volume: VolumeSpec,
) -> Result<(), Failure> {
    let mut real_paths = RealPaths::from_iter(volume.paths.iter().map(|path| (path.into(), PathBuf::new())));
    follow_links(&engine, &id, &mut real_paths).await?;
    for (path, folder) in volume.paths.iter().zip(volume.folders) {
        let on_disk = |error: io::Error| Failure::Refused(format!("{path}: {error}"));
        let begun = folder.clone();
        let replacement = spawn_blocking(move || local_data::begin_replacement(&begun)).await;
        let replacement = replacement.map_err(io::Error::other).flatten().map_err(on_disk)?;
        let real_path = &real_paths[Path::new(path)];
        let mut host = HostConfig::default();
        spec::bind(engine.flavour, &mut host, &replacement, &real_path.to_string_lossy(), Access::Writable);
        // Docker unpacks the files itself, so they keep their owners whoever runs the agent.
        let receiver = create_unstarted(&engine, &volume.id, image.clone(), host).await?;
        let copied = timeout(COPY_TIMEOUT, copy_folder(&engine, &id, &receiver, real_path)).await;
        engine.api.remove(&receiver).await?;
        copied.map_err(|_| Failure::Refused(format!("{path} takes longer than {COPY_TIMEOUT:?}")))??;
        let ended = spawn_blocking(move || local_data::end_replacement(&folder, &replacement)).await;
        ended.map_err(io::Error::other).flatten().map_err(on_disk)?;
    }
    Ok(())
}

/// Does nothing if the container has no such folder.
async fn copy_folder(engine: &Shared, from: &str, to: &str, path: &Path) -> Result<(), Failure> {
    let docker = engine.api.docker();
    let source = DownloadFromContainerOptionsBuilder::new().path(&path.to_string_lossy()).build();
    let mut tar = Box::pin(docker.download_from_container(from, Some(source)));
    let first = match tar.try_next().await.map_err(|error| engine.api.failure(&error)) {
        Err(Failure::Missing(_)) if engine.api.inspect(from).await.is_ok() => return Ok(()),
        first => first?,
    };
    let tar = stream::iter(first.map(Ok)).chain(tar.map_err(io::Error::other));
    let parent = path.parent().unwrap_or(path).to_string_lossy();
    let target = UploadToContainerOptionsBuilder::new().path(&parent).build();
    docker.upload_to_container(to, Some(target), body_try_stream(tar)).await.map_err(|error| engine.api.failure(&error))
}
