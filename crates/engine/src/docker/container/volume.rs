//! Gives an image the folders of its volume.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{
    ContainerCreateBody, HostConfig, Mount, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig,
};
use bollard::query_parameters::ContainerArchiveInfoOptionsBuilder;
use embermesh_host::data_dir::{create_folder_durably, sync_folder_of};
use nix::unistd::{AccessFlags, access, syncfs};
use tokio::fs;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::docker::api::{CHANGE, Failure, QUERY_TIMEOUT};
use crate::docker::engine::{Shared, remove_labelled};
use crate::docker::labels::STACK;
use crate::docker::labels::{VOLUME, cluster_labels};
use crate::docker::spec::{self, Access};
use crate::local_data::{begin_replacement, is_scratch, replacement_of};
use crate::service::VolumeSpec;

const LEFTOVER_POLL: Duration = Duration::from_millis(50);

/// The paths of a volume and those that its image declares, each with where the image's links lead it.
pub(super) type RealPaths = BTreeMap<PathBuf, PathBuf>;

/// Where a mount has its files: in one of the volume's folders on the host, or below it.
#[derive(Clone)]
struct Source {
    top: PathBuf,
    below: PathBuf,
}

/// Removes the containers that have the volume, since they outlive a crashed agent. One that is being stopped gets its time.
pub(in super::super) async fn release(engine: &Shared, volume: &str) -> Result<(), Failure> {
    engine.remove_estate(volume).await;
    let stop_timeout = || engine.leftovers.lock().iter().find(|it| it.volume.as_deref() == Some(volume))?.stop_timeout;
    let stopped = async {
        while stop_timeout().is_some() {
            sleep(LEFTOVER_POLL).await;
        }
    };
    timeout(stop_timeout().unwrap_or_default() + CHANGE, stopped).await.ok();
    remove_labelled(&engine.api, VOLUME, volume).await.map(drop)
}

/// Adds the volume to a create request.
pub(super) async fn mount(engine: &Shared, volume: &VolumeSpec, body: &mut ContainerCreateBody) -> Result<(), Failure> {
    release(engine, &volume.id).await?;
    body.labels.get_or_insert_default().insert(VOLUME.to_owned(), volume.id.clone());
    let paths = real_paths(engine, body.image.as_deref().unwrap_or_default(), volume).await?;
    for (path, source) in sources(volume, &paths) {
        let path = path.display().to_string();
        let folder = source.folder();
        if on_disk(&path, &source, Source::prepare).await? && is_empty(&folder).await {
            let scratch = on_disk(&path, &source, |source| begin_replacement(&source.top)).await?;
            fill(engine, &volume.id, body.image.clone(), &[(scratch, path.clone())]).await?;
            on_disk(&path, &source, Source::put_scratch_in_place).await?;
        }
        spec::bind(engine.flavour, body.host_config.get_or_insert_default(), &folder, &path, Access::Writable);
    }
    Ok(())
}

/// The paths that the image declares as `VOLUME`, and that a volume with the `kept` paths would not keep.
pub(in super::super) async fn unkept_paths(
    engine: Arc<Shared>,
    image: String,
    kept: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let id = Uuid::new_v4().simple().to_string();
    let volume = VolumeSpec { id, lock: PathBuf::new(), folders: vec![PathBuf::new(); kept.len()], paths: kept };
    let paths = real_paths(&engine, &image, &volume).await?;
    let mounted = sources(&volume, &paths);
    let mut unkept = Vec::<&PathBuf>::new();
    // A folder comes before those in it.
    for path in paths.keys().filter(|path| !mounted.contains_key(*path) && !is_scratch(path)) {
        if !unkept.iter().any(|outer| path.starts_with(outer)) {
            unkept.push(path);
        }
    }
    Ok(unkept.iter().map(|path| path.display().to_string()).collect())
}

/// Links are followed only if a declared path could lead into the volume by one.
async fn real_paths(engine: &Shared, image: &str, volume: &VolumeSpec) -> Result<RealPaths, Failure> {
    let declared = engine.api.image(image).await?.config.and_then(|config| config.volumes).unwrap_or_default();
    let mut paths =
        RealPaths::from_iter(volume.paths.iter().chain(&declared).map(|path| (cleaned(path), cleaned(path))));
    if !volume.paths.is_empty() && sources(volume, &paths).len() < paths.len() {
        let container = create_unstarted(engine, &volume.id, Some(image.to_owned()), HostConfig::default()).await?;
        let followed = follow_links(engine, &container, &mut paths).await;
        engine.api.remove(&container).await.and(followed)?;
    }
    Ok(paths)
}

/// The mounts by their paths in the container. Over each `VOLUME` of the image that has none, Docker would lay a folder
/// that is deleted with the container.
fn sources(volume: &VolumeSpec, paths: &RealPaths) -> BTreeMap<PathBuf, Source> {
    let source_of = |path: &Path, real: &Path| {
        let within = |(own, top): (&String, &PathBuf)| {
            let real_own = paths.get(Path::new(own))?;
            let below = path.strip_prefix(own).or(real.strip_prefix(real_own)).ok()?;
            Some(Source { top: top.clone(), below: below.to_owned() })
        };
        volume.paths.iter().zip(&volume.folders).filter_map(within).min_by_key(|source| source.below.iter().count())
    };
    paths.iter().filter_map(|(path, real)| Some((path.clone(), source_of(path, real)?))).collect()
}

/// Docker tells the whole target of a link, but only if that is the last part of a path.
pub(super) async fn follow_links(engine: &Shared, container: &str, paths: &mut RealPaths) -> Result<(), Failure> {
    for (path, real) in paths {
        *real = PathBuf::from("/");
        for name in path.iter().skip(1) {
            real.push(name);
            let options = ContainerArchiveInfoOptionsBuilder::new().path(&real.to_string_lossy()).build();
            let docker = engine.api.docker();
            let about = docker.get_container_archive_info(container, Some(options));
            match engine.api.within(QUERY_TIMEOUT, about).await {
                Ok(about) if !about.link_target.is_empty() => *real = cleaned(&about.link_target),
                Ok(_) | Err(Failure::Missing(_)) => {}
                Err(failure) => return Err(failure),
            }
        }
    }
    Ok(())
}

/// The absolute path without `.` and `..`.
pub(super) fn cleaned(path: &str) -> PathBuf {
    let mut cleaned = PathBuf::from("/");
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => _ = cleaned.pop(),
            _ => {}
        }
    }
    cleaned
}

impl Source {
    fn folder(&self) -> PathBuf {
        self.top.iter().chain(&self.below).collect()
    }

    /// Makes the missing folders, and returns whether this agent may replace the last. The program may have left a link
    /// here, which would lead Docker to the host's files. It can't add one now, since no container has the volume.
    fn prepare(&self) -> io::Result<bool> {
        let mut folder = self.top.clone();
        for name in &self.below {
            folder.push(name);
            match folder.symlink_metadata() {
                Ok(found) if found.is_dir() => {}
                Ok(_) => {
                    return Err(io::Error::other(format!(
                        "the image declares it as a VOLUME, but `{}` is a file or a link: take an image without that line",
                        name.display()
                    )));
                }
                Err(_) => create_folder_durably(&folder, 0o755)?,
            }
        }
        Ok(folder.parent().is_some_and(|parent| access(parent, AccessFlags::W_OK).is_ok()))
    }

    /// A rename replaces only an empty folder.
    fn put_scratch_in_place(&self) -> io::Result<()> {
        syncfs(File::open(self.top.parent().unwrap_or(&self.top))?)?;
        std::fs::rename(replacement_of(&self.top), self.folder())?;
        sync_folder_of(&self.folder())
    }
}

async fn on_disk<T: Send + 'static>(
    path: &str,
    source: &Source,
    work: fn(&Source) -> io::Result<T>,
) -> Result<T, Failure> {
    let source = source.clone();
    let done = spawn_blocking(move || work(&source)).await.unwrap_or_else(|error| Err(error.into()));
    done.map_err(|error| {
        let advice = if error.kind() == io::ErrorKind::PermissionDenied { "; run the agent as root" } else { "" };
        Failure::Refused(format!("its volume can't keep {path}: {error}{advice}"))
    })
}

async fn is_empty(folder: &Path) -> bool {
    let Ok(mut entries) = fs::read_dir(folder).await else { return false };
    matches!(entries.next_entry().await, Ok(None))
}

/// Docker gives an empty volume of its own the image's files and owner when it creates a container. This one never starts.
/// The service gets a plain bind, so that no removal of a Docker volume ever comes near its data.
/// Each of the `folders` comes with its path in the image.
pub(super) async fn fill(
    engine: &Shared,
    id: &str,
    image: Option<String>,
    folders: &[(PathBuf, String)],
) -> Result<(), Failure> {
    let mount = |(folder, path): &(PathBuf, String)| {
        let device = folder.display().to_string();
        let options =
            [("type", "none"), ("o", "bind"), ("device", &device)].map(|(key, it)| (key.to_owned(), it.to_owned()));
        let driver = MountVolumeOptionsDriverConfig { name: Some("local".to_owned()), options: Some(options.into()) };
        Mount {
            typ: Some(MountType::VOLUME),
            target: Some(path.clone()),
            volume_options: Some(MountVolumeOptions { driver_config: Some(driver), ..MountVolumeOptions::default() }),
            ..Mount::default()
        }
    };
    let host = HostConfig { mounts: Some(folders.iter().map(mount).collect()), ..HostConfig::default() };
    let container = create_unstarted(engine, id, image, host).await.map_err(|failure| match failure {
        // Docker has no code for this.
        Failure::Refused(text) if let [(_, path)] = folders && text.ends_with("is not directory") => Failure::Refused(format!(
            "{path} is no folder in the image: run `embermesh volume delete`, and give --volume the folder that holds it"
        )),
        other => other,
    })?;
    engine.api.remove(&container).await
}

/// It has the volume's label, so the next start removes it if this one can't.
pub(super) async fn create_unstarted(
    engine: &Shared,
    volume: &str,
    image: Option<String>,
    host: HostConfig,
) -> Result<String, Failure> {
    let mut labels = cluster_labels(&engine.config.cluster);
    // A container inherits the labels of its image.
    labels.extend([(VOLUME.to_owned(), volume.to_owned()), (STACK.to_owned(), String::new())]);
    let host = HostConfig { network_mode: Some("none".to_owned()), ..host };
    let body = ContainerCreateBody {
        image,
        // Docker demands a command, and the image may have none.
        cmd: Some(vec!["true".to_owned()]),
        labels: Some(labels),
        host_config: Some(host),
        ..ContainerCreateBody::default()
    };
    engine.api.create(&format!("embermesh-volume-{volume}"), body).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn each_declared_path_below_the_volume_lies_in_its_nearest_folder_however_it_is_spelled() {
        let volume = VolumeSpec {
            id: String::new(),
            lock: PathBuf::new(),
            folders: vec!["/0".into(), "/1".into()],
            paths: vec!["/data".into(), "/data/b".into()],
        };
        let declared = ["/data/", "data//a/.", "/data/b/c", "/data/../etc", "/database"];
        let mut paths =
            RealPaths::from_iter(declared.into_iter().chain(["/data/b"]).map(|it| (cleaned(it), cleaned(it))));
        paths.insert("/link".into(), "/data/d".into());
        let folders = Vec::from_iter(sources(&volume, &paths).values().map(Source::folder));
        assert_eq!(folders, ["/0", "/0/a", "/1", "/1/c", "/0/d"].map(PathBuf::from));
    }

    #[test]
    fn a_link_in_the_volume_is_never_mounted() {
        let top = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(top.path(), top.path().join("link")).unwrap();
        let is_taken = |below: &str| Source { top: top.path().into(), below: below.into() }.prepare().is_ok();
        assert_eq!(["a/b", "link", "link/a"].map(is_taken), [true, false, false]);
    }
}
