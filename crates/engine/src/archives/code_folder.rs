//! Gives a container its tree of an archive, and takes back what it has compiled.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use embermesh_host::remove_tree::remove_tree;
use embermesh_types::action::Kind;
use serde::Serialize;

use super::compiled::Collector;
use super::tree::{Sharing, Tree};
use super::{Archive, ArchiveError, Archives, CODE, COMPILED};

/// A container's folder for code.
#[derive(Debug, Clone)]
pub struct CodeFolder {
    on_host: PathBuf,
    inside: PathBuf,
}

/// Where a container finds its archive, as `/init` tells it.
#[derive(Debug, Serialize)]
pub struct Unpacked {
    home: PathBuf,
    source: PathBuf,
    compile_cache: PathBuf,
}

impl CodeFolder {
    /// `None` for a folder in the spare root, to which no hard link can lead.
    pub(crate) fn new(archives: &Archives, on_host: PathBuf, inside: PathBuf) -> Option<Self> {
        on_host.starts_with(archives.disk()).then_some(Self { on_host, inside })
    }

    /// Puts the archive here. No action may have run in the folder yet.
    pub async fn fill(&self, archive: &Arc<Archive>) -> Result<Unpacked, ArchiveError> {
        let (own, held) = (self.clone(), archive.clone());
        let fill = move || {
            own.copy(&held).inspect_err(|_| {
                for folder in [CODE, COMPILED] {
                    remove_tree(&own.on_host.join(folder)).ok();
                }
            })
        };
        let top = archive.archives.on_disk(fill).await?;
        Ok(Unpacked {
            home: self.inside.clone(),
            source: self.inside.join(top),
            compile_cache: self.inside.join(COMPILED),
        })
    }

    /// Keeps what the archive's first container has compiled while it loaded. It must not have had a call yet, so that
    /// nothing of a caller's reaches another container.
    pub async fn keep_compiled(self, archive: Arc<Archive>) -> Result<(), ArchiveError> {
        if archive.parts[0].is_compiled.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let archives = archive.archives.clone();
        let keep = move || {
            let mut collector = Collector::new(&self.on_host)?;
            if archive.action.kind == Kind::NodeJs {
                return Ok(collector.compile_cache(&archive.parts[0])?);
            }
            for part in &archive.parts {
                collector.bytecode(part)?;
                archive.archives.step();
            }
            Ok(())
        };
        archives.on_disk(keep).await
    }

    /// Returns the action's top, relative to this folder.
    fn copy(&self, Archive { archives, action, parts, sharing }: &Archive) -> Result<PathBuf, ArchiveError> {
        let top = parts[0].read(|note| Ok(note.head.as_ref().ok_or(ArchiveError::Changed)?.top.clone()))?;
        let (tree, mut outcome) = (Tree::new(&self.on_host, *sharing)?, Ok(()));
        for part in parts {
            archives.step();
            match part.read(|note| tree.add(&part.folder, &part.folder.join(&top), note.size)) {
                // One pass finds all changed parts, so that the next start works.
                Err(ArchiveError::Changed) => outcome = Err(ArchiveError::Changed),
                Err(error) if outcome.is_ok() => return Err(error),
                _ => {}
            }
        }
        outcome.inspect_err(|_| parts[0].is_compiled.store(false, Ordering::Relaxed))?;
        if *sharing == Sharing::Modules {
            return Ok(top);
        }
        let top = archives.unpack.top(action, &self.on_host.join(top)).map_err(ArchiveError::Invalid)?;
        tree.copy_small_files_in(&top)?;
        Ok(top.strip_prefix(&self.on_host).map_err(std::io::Error::other)?.to_owned())
    }
}
