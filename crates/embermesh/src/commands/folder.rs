//! Packs a folder into an action's zip archive. The archive is reproducible, so nodes that already have the code do not
//! fetch it again.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Cursor};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use embermesh_action::contract::{MAX_ARCHIVE_ENTRIES, MAX_UNPACKED_BYTES};
use zip::write::{SimpleFileOptions, ZipWriter};

use super::CommandError;

/// Version control, caches and local environments, at any depth.
const LEFT_OUT: [&str; 12] = [
    ".git",
    ".hg",
    ".svn",
    "__pycache__",
    ".cache",
    ".mypy_cache",
    ".pytest_cache",
    ".ruff_cache",
    ".npm",
    ".tox",
    ".venv",
    ".DS_Store",
];
pub(super) const NODE_MODULES: &str = "node_modules";
/// The note names at most this many omitted entries and counts the rest.
const MOST_NAMED: usize = 20;

#[derive(Debug)]
pub(super) struct Packed {
    pub(super) zip: Vec<u8>,
    /// Tells the user what was packed, and what was left out.
    pub(super) remarks: Vec<String>,
}

/// What is at the top of `modules` is added. The folder's own files of the same name go first, except its `node_modules`.
pub(super) fn pack(folder: &Path, modules: Option<&Path>) -> Result<Packed, CommandError> {
    let (mut own, mut added) = (Listing::of(folder)?, modules.map(Listing::of).transpose()?.unwrap_or_default());
    if modules.is_some() {
        own.entries.retain(|(name, _)| !name.starts_with(NODE_MODULES));
    }
    let tops: BTreeSet<_> = own.entries.iter().map(|(name, _)| name.iter().next()).collect();
    let hidden: BTreeSet<_> = added
        .entries
        .extract_if(.., |(name, _)| tops.contains(&name.iter().next()))
        .filter(|(name, _)| name.iter().count() == 1)
        .map(|(name, _)| name)
        .collect();
    let files = own.files().count();
    if files == 0 {
        return Err(CommandError::Input(format!("the folder `{}` is empty: an action needs code", folder.display())));
    }
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    for (listing, shown) in [(&own, folder), (&added, &added.root)] {
        for (name, entry) in &listing.entries {
            entry.write(&mut zip, &listing.root, name).map_err(failed(&shown.join(name)))?;
        }
    }
    let zip = zip.finish().map_err(io::Error::from).map_err(failed(folder))?.into_inner();
    let exposed = own.files().filter(|name| may_have_secrets(name)).map(|name| format!("warning: `{}` is packed, so whoever may read the code can read it: move it out, and use `embermesh secret set`", name.display()));
    let hidden = hidden
        .iter()
        .map(|name| format!("warning: the folder's own `{}` is packed in place of the installed one", name.display()));
    let mut remarks: Vec<_> = exposed.chain(hidden).take(MOST_NAMED).collect();
    let plural = if files == 1 { "" } else { "s" };
    remarks.insert(0, format!("note: packed {files} file{plural} of `{}`{}", folder.display(), own.omissions()));
    Ok(Packed { zip, remarks })
}

/// The files that would be packed.
pub(super) fn files(folder: &Path) -> Result<Vec<PathBuf>, CommandError> {
    Ok(Listing::of(folder)?.files().cloned().collect())
}

/// Vim and Emacs write these while a file is being edited.
fn is_editors(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with('.') && name.ends_with(".swp") || name.starts_with('#') && name.ends_with('#')
}

fn may_have_secrets(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_template = [".example", ".sample", ".template"].iter().any(|ending| name.ends_with(ending));
    (name.ends_with(".env") || name.starts_with(".env.") || name == ".npmrc")
        && !is_template
        && !path.starts_with(NODE_MODULES)
}

/// A folder's contents, with relative paths.
#[derive(Default)]
struct Listing {
    root: PathBuf,
    entries: Vec<(PathBuf, Entry)>,
    bytes: u64,
    left_out: Vec<String>,
}

enum Entry {
    Folder,
    File { executable: bool },
    Link { target: PathBuf },
}

impl Listing {
    fn of(folder: &Path) -> Result<Self, CommandError> {
        let mut listing = Self { root: folder.canonicalize().map_err(failed(folder))?, ..Self::default() };
        listing.add_folder(Path::new(""))?;
        Ok(listing)
    }

    fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.entries.iter().filter(|(_, entry)| matches!(entry, Entry::File { .. })).map(|(name, _)| name)
    }

    fn add_folder(&mut self, folder: &Path) -> Result<(), CommandError> {
        let path = self.root.join(folder);
        let names = fs::read_dir(&path).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
        let mut names: Vec<_> = names.map_err(failed(&path))?;
        names.sort();
        names.into_iter().try_for_each(|name| self.add(folder.join(name)))
    }

    fn add(&mut self, name: PathBuf) -> Result<(), CommandError> {
        let path = self.root.join(&name);
        let metadata = fs::symlink_metadata(&path).map_err(failed(&path))?;
        if LEFT_OUT.iter().any(|left_out| name.ends_with(left_out)) || is_editors(&name) {
            self.left_out.push(name.display().to_string());
        } else if metadata.is_dir() {
            self.entries.push((name.clone(), Entry::Folder));
            self.add_folder(&name)?;
        } else if metadata.is_file() {
            self.bytes += metadata.len();
            self.entries.push((name, Entry::File { executable: metadata.permissions().mode() & 0o100 != 0 }));
        } else if !metadata.is_symlink() {
            self.left_out.push(format!("{} (no regular file)", name.display()));
        } else if let Some(target) = self.link_target(&name) {
            self.entries.push((name, Entry::Link { target }));
        } else {
            self.left_out.push(format!("{} (a link to nothing in the folder)", name.display()));
        }
        if self.bytes > MAX_UNPACKED_BYTES || self.entries.len() > MAX_ARCHIVE_ENTRIES {
            let (root, most_mb) = (self.root.display(), MAX_UNPACKED_BYTES >> 20);
            return Err(CommandError::Input(format!(
                "`{root}` has more than {most_mb} MB or {MAX_ARCHIVE_ENTRIES} files: give a folder with only the action"
            )));
        }
        Ok(())
    }

    /// The relative target of a link that stays within the folder.
    fn link_target(&self, link: &Path) -> Option<PathBuf> {
        let target = self.root.join(link).canonicalize().ok()?;
        let to_root: PathBuf = ["."].into_iter().chain(link.components().skip(1).map(|_| "..")).collect();
        Some(to_root.join(target.strip_prefix(&self.root).ok()?))
    }

    /// Lists the omitted entries, shallowest first.
    fn omissions(mut self) -> String {
        self.left_out.sort_by_key(|name| name.matches('/').count());
        match self.left_out.len() {
            0 => String::new(),
            1..=MOST_NAMED => format!("; left out {}", self.left_out.join(", ")),
            all => format!("; left out {} and {} more", self.left_out[..MOST_NAMED].join(", "), all - MOST_NAMED),
        }
    }
}

impl Entry {
    fn write(&self, zip: &mut ZipWriter<Cursor<Vec<u8>>>, root: &Path, name: &Path) -> io::Result<()> {
        let options = SimpleFileOptions::default().last_modified_time(zip::DateTime::default());
        let text = name.to_str().ok_or_else(|| io::Error::other("its name is not UTF-8"))?;
        match self {
            Self::Folder => zip.add_directory(text, options)?,
            Self::Link { target } => zip.add_symlink(text, target.to_string_lossy(), options)?,
            Self::File { executable } => {
                zip.start_file(text, options.unix_permissions(if *executable { 0o755 } else { 0o644 }))?;
                io::copy(&mut File::open(root.join(name))?, zip)?;
            }
        }
        Ok(())
    }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> CommandError {
    move |error| CommandError::Input(format!("`{}` can't be packed: {error}", path.display()))
}
