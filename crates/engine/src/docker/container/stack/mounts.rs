//! Gives a stack's members their folders and files, before any of them runs.
//!
//! A member may have left a link anywhere in the volume, which would lead the agent or Docker to the host's files. So each path
//! passes [`beneath`] while no member can change it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Component, Path, PathBuf};

use bollard::models::ImageConfig;
use embermesh_host::data_dir::{create_folder_durably, sync_folder_of};
use embermesh_host::remove_tree::remove_tree;
use embermesh_types::stack::{Content, Member, Mount, Stack, WARNING, place_of_anonymous};
use nix::unistd::syncfs;
use tokio::task::spawn_blocking;

use super::{Image, shipped, volume_of};
use crate::docker::container::volume::{cleaned, fill};
use crate::docker::engine::Shared;
use crate::docker::spec::Access;
use crate::folder::Folder;
use crate::local_data::{begin_replacement, is_scratch, replacement_of};
use crate::logs::Stream;
use crate::{ContainerSpec, EngineError};

/// One mount of a member.
pub(super) struct Bind {
    pub(super) source: PathBuf,
    pub(super) path: String,
    pub(super) access: Access,
}

/// Returns the mounts of the members that have these images. What the `inherited` members have mounted stays in place.
pub(super) async fn prepare(
    engine: &Shared,
    folder: &Folder,
    spec: &ContainerSpec,
    images: &BTreeMap<String, Image>,
    inherited: &BTreeSet<String>,
) -> Result<BTreeMap<String, Vec<Bind>>, EngineError> {
    let stack = spec.stack().ok_or_else(EngineError::no_service)?;
    let volume = volume_of(spec)?;
    let (top, files) = (&volume.folders[0], &folder.path().join("files"));
    let mounts = BTreeMap::from_iter(
        images.iter().map(|(name, image)| (name.clone(), mounts_of(name, &stack.model.members[name], &image.config))),
    );
    let inherited = || inherited.iter().filter_map(|name| stack.model.members.get(name));
    let places_in_use =
        BTreeSet::from_iter(inherited().flat_map(|it| it.mounts.values()).flat_map(|mount| &mount.kept));
    let laid_out = {
        let (stack, top, files) = (stack.clone(), top.clone(), files.clone());
        let entries_in_use = BTreeSet::from_iter(inherited().flat_map(Member::entries).cloned());
        let mounts = Vec::from_iter(mounts.values().flat_map(|it| it.values().cloned()));
        on_disk(move || {
            shipped::remove_unused(&files, &entries_in_use)?;
            if let Some(bundle) = stack.files {
                shipped::unpack(bundle, &stack.model.secret_files, &files, &entries_in_use)?;
            }
            lay_out(&top, &files, &mounts)
        })
    };
    for warning in laid_out.await? {
        spec.logs.line(Stream::Stderr, None, &format!("{WARNING}{warning}"));
    }
    // As with Compose, the first member whose image has files at a shared volume gives them.
    for name in stack.model.order().concat() {
        let Some((image, mounts)) = images.get(name).zip(mounts.get(name)) else { continue };
        let of_image = mounts.iter().filter(|(_, mount)| mount.content == Content::Image);
        let mut wanted =
            BTreeMap::from_iter(of_image.filter_map(|(path, mount)| Some((mount.kept.clone()?, path.clone()))));
        wanted.retain(|place, _| !places_in_use.contains(place));
        fill_empty(engine, &volume.id, top, image, wanted).await?;
    }
    let bind = |(path, Mount { kept, content, read_only }): (String, Mount)| {
        let (source, is_writable) = match (kept, content) {
            (Some(kept), _) => (top.join(kept), !read_only),
            (None, Content::Shipped(entry)) => (files.join(entry), false),
            (None, _) => return None,
        };
        Some(Bind { source, path, access: if is_writable { Access::Writable } else { Access::ReadOnly } })
    };
    Ok(mounts.into_iter().map(|(name, mounts)| (name, mounts.into_iter().filter_map(bind).collect())).collect())
}

/// Whether a running member could turn one of this member's places into a link.
pub(super) fn is_exposed(stack: &Stack, name: &str) -> bool {
    let all = stack.members.values().flat_map(|member| member.mounts.values());
    let writable = Vec::from_iter(all.filter(|mount| !mount.read_only).filter_map(|mount| mount.kept.as_deref()));
    let is_inside = |place: &str| writable.iter().any(|outer| *outer != place && Path::new(place).starts_with(outer));
    stack.members[name].mounts.values().filter_map(|mount| mount.kept.as_deref()).any(is_inside)
}

/// Joins the paths. Fails unless all that exists on the way is a folder; the last part may be anything. Blocks.
pub(super) fn beneath(top: &Path, below: &str) -> io::Result<PathBuf> {
    let mut path = top.to_owned();
    for part in Path::new(below).components() {
        let is_folder = match path.symlink_metadata() {
            Ok(found) => found.is_dir(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        if !is_folder || !matches!(part, Component::Normal(_)) {
            return Err(io::Error::other(format!("`{below}` leads through a link or a file")));
        }
        path.push(part);
    }
    Ok(path)
}

/// The same for what Docker is to mount, which has to be a file or a folder.
pub(super) fn source_beneath(top: &Path, below: &str) -> io::Result<PathBuf> {
    let path = beneath(top, below)?;
    match path.symlink_metadata().map_err(|error| io::Error::new(error.kind(), format!("`{below}`: {error}")))? {
        found if found.is_dir() || found.is_file() => Ok(path),
        _ => Err(io::Error::other(format!("`{below}` is neither a folder nor a file"))),
    }
}

/// With the paths that the image declares as `VOLUME`. Docker would give those folders that are deleted with the member.
pub(super) fn mounts_of(name: &str, member: &Member, image: &ImageConfig) -> BTreeMap<String, Mount> {
    let mut mounts = member.mounts.clone();
    for path in image.volumes.iter().flatten().map(|path| cleaned(path)).filter(|path| !is_scratch(path)) {
        let path = path.display().to_string();
        if !member.tmpfs.contains_key(&path) && path != "/" {
            let kept = Some(place_of_anonymous(name, &path));
            mounts.entry(path).or_insert(Mount { kept, content: Content::Image, read_only: false });
        }
    }
    mounts
}

/// Brings the volume's copies of the shipped files up to date, and makes the missing folders. Returns warnings.
fn lay_out(top: &Path, files: &Path, mounts: &[Mount]) -> io::Result<Vec<String>> {
    let mut copies = BTreeMap::new();
    for Mount { kept, content, .. } in mounts {
        if let Content::Shipped(entry) = content {
            let source = source_beneath(files, entry)?;
            copies.extend(kept.as_deref().map(|kept| (kept, source)));
        }
    }
    let mut warnings = Vec::new();
    for (kept, source) in copies {
        warnings.extend(shipped::update_copy(&source, top, kept)?);
    }
    for kept in BTreeSet::from_iter(mounts.iter().filter_map(|mount| mount.kept.as_deref())) {
        match source_beneath(top, kept) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => create_folder_durably(&top.join(kept), 0o755)?,
            found => drop(found?),
        }
    }
    Ok(warnings)
}

/// `wanted` has the path in the image for each place in the volume.
async fn fill_empty(
    engine: &Shared,
    volume: &str,
    top: &Path,
    image: &Image,
    wanted: BTreeMap<String, String>,
) -> Result<(), EngineError> {
    let in_volume = top.to_owned();
    let (scratches, places): (Vec<_>, Vec<_>) = on_disk(move || {
        let mut empty = Vec::new();
        for (place, path) in wanted {
            let folder = source_beneath(&in_volume, &place)?;
            if fs::read_dir(&folder).is_ok_and(|mut entries| entries.next().is_none()) {
                let all = if empty.is_empty() { begin_replacement(&in_volume)? } else { replacement_of(&in_volume) };
                let scratch = all.join(empty.len().to_string());
                // Docker changes neither if the image lacks the path.
                shipped::make_folder_like(&scratch, &folder.metadata()?)?;
                empty.push(((scratch, path), place));
            }
        }
        Ok(empty.into_iter().unzip())
    })
    .await?;
    if places.is_empty() {
        return Ok(());
    }
    fill(engine, volume, Some(image.name.clone()), &scratches).await?;
    let top = top.to_owned();
    on_disk(move || {
        syncfs(File::open(&top)?)?;
        for ((scratch, _), place) in scratches.iter().zip(places) {
            // A rename replaces only an empty folder.
            let folder = beneath(&top, &place)?;
            fs::rename(scratch, &folder).and_then(|()| sync_folder_of(&folder))?;
        }
        remove_tree(&replacement_of(&top))
    })
    .await
}

async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, EngineError> {
    let done = spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
    done.map_err(|error| EngineError::Refused(format!("the members can't get their files: {error}")))
}
