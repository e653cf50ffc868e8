//! Gives an image the folders of its volume.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;

use bollard::models::{
    ContainerCreateBody, HostConfig, Mount, MountTypeEnum, MountVolumeOptions, MountVolumeOptionsDriverConfig,
};
use embermesh_host::data_dir::{create_folder_durably, sync_folder_of};
use embermesh_host::remove_tree::remove_tree;
use tokio::fs;
use tokio::task::spawn_blocking;

use crate::docker::api::Failure;
use crate::docker::engine::Shared;
use crate::docker::labels::cluster_labels;
use crate::service::VolumeSpec;

/// On each container that has a volume, with its id.
const LABEL: &str = "embermesh.volume";

/// Removes the containers that have the volume, since they outlive a crashed agent.
pub(in super::super) async fn release(engine: &Shared, volume: &str) -> Result<(), Failure> {
    let filter = HashMap::from([("label".to_owned(), vec![format!("{LABEL}={volume}")])]);
    for id in engine.api.list(&filter).await?.into_iter().filter_map(|container| container.id) {
        engine.api.remove(&id).await?;
    }
    Ok(())
}

/// Adds the volume to a create request.
pub(super) async fn mount(engine: &Shared, volume: &VolumeSpec, body: &mut ContainerCreateBody) -> Result<(), Failure> {
    release(engine, &volume.id).await?;
    body.labels.get_or_insert_default().insert(LABEL.to_owned(), volume.id.clone());
    for (folder, path) in volume.folders.iter().zip(&volume.paths) {
        if is_empty(folder).await {
            // A copy that breaks off must not pass for data.
            let scratch = folder.with_extension("filling");
            on_disk(&scratch, |scratch| remove_tree(scratch).and_then(|()| create_folder_durably(scratch, 0o755)))
                .await?;
            fill(engine, &volume.id, body.image.clone(), &scratch, path).await?;
            on_disk(&scratch, put_in_place).await?;
        }
        let host = body.host_config.get_or_insert_default();
        if engine.flavour.selinux {
            host.binds.get_or_insert_default().push(format!("{}:{path}:rw,Z", folder.display()));
        } else {
            let source = Some(folder.display().to_string());
            let mount =
                Mount { typ: Some(MountTypeEnum::BIND), source, target: Some(path.clone()), ..Mount::default() };
            host.mounts.get_or_insert_default().push(mount);
        }
    }
    Ok(())
}

async fn on_disk(folder: &Path, work: fn(&Path) -> io::Result<()>) -> Result<(), Failure> {
    let folder = folder.to_owned();
    let done = spawn_blocking(move || work(&folder)).await.unwrap_or_else(|error| Err(error.into()));
    done.map_err(|error| Failure::Refused(format!("its volume can't get the image's files: {error}")))
}

/// A rename replaces only an empty folder.
fn put_in_place(scratch: &Path) -> io::Result<()> {
    nix::unistd::syncfs(File::open(scratch.parent().unwrap_or(scratch))?)?;
    std::fs::rename(scratch, scratch.with_extension(""))?;
    sync_folder_of(scratch)
}

async fn is_empty(folder: &Path) -> bool {
    let Ok(mut entries) = fs::read_dir(folder).await else { return false };
    matches!(entries.next_entry().await, Ok(None))
}

/// Docker gives an empty volume of its own the image's files and owner when it creates a container. This one never starts.
/// The service gets a plain bind, so that no removal of a Docker volume ever comes near its data.
async fn fill(engine: &Shared, id: &str, image: Option<String>, folder: &Path, path: &str) -> Result<(), Failure> {
    let device = folder.display().to_string();
    let options =
        [("type", "none"), ("o", "bind"), ("device", &device)].map(|(key, it)| (key.to_owned(), it.to_owned()));
    let driver = MountVolumeOptionsDriverConfig { name: Some("local".to_owned()), options: Some(options.into()) };
    let mount = Mount {
        typ: Some(MountTypeEnum::VOLUME),
        target: Some(path.to_owned()),
        volume_options: Some(MountVolumeOptions { driver_config: Some(driver), ..MountVolumeOptions::default() }),
        ..Mount::default()
    };
    let mut labels = cluster_labels(&engine.config.cluster);
    labels.insert(LABEL.to_owned(), id.to_owned());
    let host = HostConfig { mounts: Some(vec![mount]), network_mode: Some("none".to_owned()), ..HostConfig::default() };
    let body =
        ContainerCreateBody { image, labels: Some(labels), host_config: Some(host), ..ContainerCreateBody::default() };
    let container = engine.api.create(&format!("embermesh-volume-{id}"), body).await.map_err(|failure| match failure {
        // Docker has no code for this.
        Failure::Refused(text) if text.ends_with("is not directory") => Failure::Refused(format!(
            "{path} is no folder in the image: run `embermesh volume delete`, and give --volume the folder that holds it"
        )),
        other => other,
    })?;
    engine.api.remove(&container).await
}
