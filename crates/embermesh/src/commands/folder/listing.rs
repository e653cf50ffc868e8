//! Walks a folder, and decides what of it is packed.

use std::collections::HashSet;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use super::ignores::{Ignores, Scope};
use super::{Entry, Form, Patterns, private, secrets, unreadable};
use crate::commands::cache::Slot;
use crate::commands::cli::deploy::PackArgs;

const MOST_ENTRIES: usize = 1_000_000;

pub(in crate::commands) struct Listing {
    pub(super) root: Arc<Root>,
    /// Sorted by name, each folder followed by its contents.
    pub(in crate::commands) entries: Vec<Entry>,
    pub(in crate::commands) excluded: Patterns,
    pub(super) left_out: Vec<String>,
    /// What is left out because it is ignored, each with the tool or the file that ignores it.
    pub(super) ignored: Vec<(String, &'static str)>,
    /// What is left out because it may hold secrets.
    pub(super) secrets: Vec<String>,
    /// The secrets that the user has asked for.
    pub(super) packed_secrets: Vec<String>,
    /// The links that are left out although they lead to something.
    pub(super) outward: Vec<String>,
    follows_links: bool,
    /// Only a folder that is packed has them.
    pub(super) ignores: Option<Ignores>,
    /// The real paths and the names of the root, and of the linked folders that the walk is in.
    trees: Vec<(PathBuf, PathBuf)>,
}

/// The folder of some entries. It stays as long as any of them.
pub(super) struct Root {
    pub(super) path: PathBuf,
    owner: Owner,
}

enum Owner {
    User,
    /// The user, as an installer sees the folder. What that may not read is none of its inputs.
    Project,
    Installer {
        _slot: Arc<Slot>,
    },
    Archive(Slot),
}

impl Listing {
    pub(in crate::commands) fn of(folder: &Path, args: &PackArgs) -> io::Result<Self> {
        let mut listing = Self::with_secrets(folder, args)?;
        listing.leave_out_secrets();
        listing.leave_out_loose_links();
        Ok(listing)
    }

    /// Quicker, since it searches no file for keys. It is not to be packed.
    pub(in crate::commands) fn with_secrets(folder: &Path, args: &PackArgs) -> io::Result<Self> {
        let mut listing =
            Self::empty(folder, Owner::User, Patterns::of_folder(folder, &args.exclude)?, args.follow_links)?;
        let (ignores, scope) = Ignores::of(listing.folder(), &args.commands)?;
        listing.ignores = Some(ignores);
        listing.add_contents(Path::new(""), scope)?;
        Ok(listing)
    }

    /// All that a tool would find there. A link to a folder elsewhere stays a link, unless it is followed.
    pub(in crate::commands) fn without(folder: &Path, excluded: Patterns, follows_links: bool) -> io::Result<Self> {
        Self::walk(folder, Owner::Project, excluded, follows_links)
    }

    pub(in crate::commands) fn of_modules(folder: &Path, slot: Arc<Slot>) -> io::Result<Self> {
        Self::walk(folder, Owner::Installer { _slot: slot }, Patterns::default().and(["__pycache__"]), true)
    }

    /// Of an archive that was unpacked into the slot, which is cleared after use.
    pub(in crate::commands) fn of_archive(slot: Slot) -> io::Result<Self> {
        Self::walk(&slot.folder(), Owner::Archive(slot), Patterns::default(), false)
    }

    /// Nodes take no archive without entries.
    pub(in crate::commands) fn add_empty_folder(&mut self) {
        self.entries.push(Entry { root: self.root.clone(), name: ".empty".into(), form: Form::Folder, bytes: 0 });
    }

    pub(in crate::commands) fn folder(&self) -> &Path {
        &self.root.path
    }

    pub(in crate::commands) fn files(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.is_file())
    }

    pub(in crate::commands) fn bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.bytes).sum()
    }

    fn walk(folder: &Path, owner: Owner, excluded: Patterns, follows_links: bool) -> io::Result<Self> {
        let mut listing = Self::empty(folder, owner, excluded, follows_links)?;
        listing.add_contents(Path::new(""), Scope::Whole)?;
        Ok(listing)
    }

    fn empty(folder: &Path, owner: Owner, excluded: Patterns, follows_links: bool) -> io::Result<Self> {
        let path = folder.canonicalize().map_err(unreadable(folder))?;
        Ok(Self {
            trees: vec![(path.clone(), PathBuf::new())],
            root: Arc::new(Root { path, owner }),
            entries: Vec::new(),
            excluded,
            left_out: Vec::new(),
            ignored: Vec::new(),
            secrets: Vec::new(),
            packed_secrets: Vec::new(),
            outward: Vec::new(),
            follows_links,
            ignores: None,
        })
    }

    fn add_contents(&mut self, folder: &Path, scope: Scope) -> io::Result<()> {
        let path = self.root.path.join(folder);
        let names = fs::read_dir(&path).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
        let mut names: Vec<_> = match (names, &self.root.owner) {
            (Err(error), Owner::Project) if error.kind() == io::ErrorKind::PermissionDenied => Vec::new(),
            (Err(_), _) if matches!(scope, Scope::Ignored(_)) => Vec::new(),
            (names, _) => names.map_err(unreadable(&path))?,
        };
        names.sort();
        names.into_iter().try_for_each(|name| self.add(&folder.join(name), scope))
    }

    fn add(&mut self, name: &Path, outer: Scope) -> io::Result<()> {
        let path = self.root.path.join(name);
        let about = match path.symlink_metadata() {
            // An editor's temporary file may be gone already.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(_) if matches!(outer, Scope::Ignored(_)) => return Ok(()),
            about => about.map_err(unreadable(&path))?,
        };
        let is_folder = about.is_dir() || about.is_symlink() && path.is_dir();
        let text = name.to_string_lossy();
        let verdict = self.excluded.verdict(&text, is_folder);
        if verdict == Some(true) {
            return self.leave_out(name, "");
        }
        if verdict.is_none() && is_folder && self.root.is_users() && private::is_environment(&path) {
            return self.leave_out(name, " (a Python environment)");
        }
        let scope = match &mut self.ignores {
            Some(ignores) => ignores.scope_of(&text, is_folder, verdict.is_some(), outer)?,
            None => outer,
        };
        match scope {
            Scope::Ignored(tool) => self.add_ignored(name, &about, tool),
            _ if about.is_symlink() => self.add_link(name, &path, scope),
            _ => self.add_real(name, &about, scope),
        }
    }

    /// Of a folder, it adds what is tracked, needed or asked for.
    fn add_ignored(&mut self, name: &Path, about: &fs::Metadata, tool: &'static str) -> io::Result<()> {
        let may_have_exceptions = |folder: &str| {
            self.excluded.have_exceptions() || self.ignores.as_ref().is_some_and(|it| it.may_spare_part_of(folder))
        };
        if about.is_dir() && name.to_str().is_some_and(may_have_exceptions) {
            let [entries, left_out, ignored] = [self.entries.len(), self.left_out.len(), self.ignored.len()];
            self.add_real(name, about, Scope::Ignored(tool))?;
            if self.entries.len() > entries + 1 {
                return Ok(());
            }
            // The folder's name says it all.
            self.entries.truncate(entries);
            self.left_out.truncate(left_out);
            self.ignored.truncate(ignored);
        }
        self.ignored.push((name.display().to_string(), tool));
        Ok(())
    }

    fn add_real(&mut self, name: &Path, about: &fs::Metadata, scope: Scope) -> io::Result<()> {
        if self.root.is_users() && private::has_mesh_keys(&self.root.path.join(name), about) {
            self.leave_out(name, " (keys of a mesh)")
        } else if about.is_dir() {
            self.push(name, Form::Folder, 0)?;
            self.add_contents(name, scope)
        } else if about.is_file() {
            self.push(name, Form::of_file(about), about.len())
        } else {
            self.leave_out(name, " (no regular file)")
        }
    }

    fn add_link(&mut self, name: &Path, path: &Path, scope: Scope) -> io::Result<()> {
        let written = path.read_link().map_err(unreadable(path))?;
        let is_kept = match self.root.owner {
            Owner::User | Owner::Project => false,
            // Installed links may lead to the user's files, which join them later.
            Owner::Installer { .. } => stays_inside(name, &written),
            Owner::Archive(_) => true,
        };
        if is_kept {
            return self.push(name, Form::Link { target: written.into() }, 0);
        }
        let Ok(real) = path.canonicalize() else { return self.leave_out(name, " (a link to nothing)") };
        let is_for_tool = matches!(self.root.owner, Owner::Project);
        if let Some(target) = self.packed_name(&real) {
            let to_root: PathBuf = ["."].into_iter().chain(name.components().skip(1).map(|_| "..")).collect();
            self.push(name, Form::Link { target: to_root.join(target).into() }, 0)
        } else if self.trees.iter().any(|(tree, _)| tree.starts_with(&real)) {
            self.leave_out(name, " (a link to a folder above it)")
        } else if self.follows_links && self.hides_login(name, &real) {
            self.secrets.push(name.display().to_string());
            Ok(())
        } else if self.follows_links || is_for_tool && !real.is_dir() {
            self.trees.push((real, name.to_owned()));
            self.add_real(name, &path.metadata().map_err(unreadable(path))?, scope)?;
            self.trees.pop();
            Ok(())
        } else if is_for_tool {
            self.push(name, Form::Link { target: real.into() }, 0)
        } else {
            self.outward.push(name.display().to_string());
            Ok(())
        }
    }

    /// Whether the link would pack a login under a harmless name, which the user has not asked for.
    fn hides_login(&self, link: &Path, real: &Path) -> bool {
        matches!(self.root.owner, Owner::User)
            && secrets::is_among_logins(real)
            && !self.excluded.ask_by_name_for(&link.to_string_lossy(), real.is_dir())
    }

    /// Drops the links whose targets have turned out to be ignored or secret.
    fn leave_out_loose_links(&mut self) {
        let names: HashSet<_> = self.entries.iter().map(|entry| Path::new(&*entry.name)).collect();
        let is_loose = |entry: &&Entry| {
            let Form::Link { target } = &entry.form else { return false };
            let from_root: PathBuf = target.components().filter(|part| matches!(part, Component::Normal(_))).collect();
            from_root != Path::new("") && !names.contains(&*from_root)
        };
        let loose: HashSet<_> = self.entries.iter().filter(is_loose).map(|link| link.name.clone()).collect();
        for link in self.entries.extract_if(.., |entry| loose.contains(&entry.name)) {
            self.left_out.push(format!("{} (a link to what is left out)", link.name));
        }
    }

    fn packed_name(&self, real: &Path) -> Option<PathBuf> {
        let mut names = self.trees.iter().filter_map(|(tree, name)| Some(name.join(real.strip_prefix(tree).ok()?)));
        names.find(|name| !self.excluded.cover(&name.to_string_lossy(), real.is_dir()))
    }

    fn leave_out(&mut self, name: &Path, why: &str) -> io::Result<()> {
        self.left_out.push(format!("{}{why}", name.display()));
        Ok(())
    }

    fn push(&mut self, name: &Path, form: Form, bytes: u64) -> io::Result<()> {
        let root = self.root.path.display();
        if self.entries.len() == MOST_ENTRIES {
            return Err(io::Error::other(format!(
                "`{root}` has more than {MOST_ENTRIES} files: give a folder with only the action, or use --exclude"
            )));
        }
        let name = name.to_str().ok_or_else(|| {
            io::Error::other(format!(
                "the name of `{root}/{}` is not UTF-8: rename it, or use --exclude",
                name.display()
            ))
        })?;
        self.entries.push(Entry { root: self.root.clone(), name: name.into(), form, bytes });
        Ok(())
    }
}

impl Root {
    fn is_users(&self) -> bool {
        matches!(self.owner, Owner::User | Owner::Project)
    }

    pub(super) fn has_modules(&self) -> bool {
        matches!(self.owner, Owner::Installer { .. })
    }
}

impl Drop for Root {
    fn drop(&mut self) {
        if let Owner::Archive(slot) = &self.owner {
            let _ = slot.clear();
        }
    }
}

fn stays_inside(link: &Path, target: &Path) -> bool {
    target.is_relative()
        && target.components().filter(|part| *part == Component::ParentDir).count() < link.iter().count()
}
