//! Decides for each source of a bind mount whether it is data, or files to ship, and packs those. All calls block.
//!
//! What a member may write has a place in the stack's volume. Data stays on this machine, so its place begins empty.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use embermesh_engine::local_data::is_database;
use embermesh_types::deploy_api::SECRET_MAX_BYTES;
use embermesh_types::stack::{Content, FOLDERS, Mount, SecretFile, Text};
use nix::unistd::geteuid;
use tar::{EntryType, Header};

use super::member::NEEDS_HOST;
use super::plan::Source;
use crate::commands::bundle::{Bundle, large_file};
use crate::commands::folder::{has_mesh_keys, holds_home, holds_secret, is_login};
use crate::commands::output::human_bytes;

/// A larger folder that a member may write to is data.
const MOST_WRITABLE_BYTES: u64 = 100 << 20;
/// So is any larger source, such as a library of films.
const MOST_BYTES: u64 = 1 << 30;
const MOST_FILES: usize = 200_000;
const MAX_SECRET_BYTES: u64 = SECRET_MAX_BYTES as u64 / 2;
/// All that is in these belongs to the host.
const SYSTEM_TREES: [&str; 13] = [
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/proc",
    "/run",
    "/sbin",
    "/sys",
    "/usr",
    "/var/lib/docker",
    "/var/log",
    "/var/run",
];
/// These do, but not what is in them.
const SYSTEM_FOLDERS: [&str; 7] = ["/", "/home", "/opt", "/root", "/tmp", "/var", "/var/lib"];
const TIME_ZONE: [&str; 2] = ["/etc/localtime", "/etc/timezone"];
/// The user's own, inside a system tree.
const NOT_SYSTEM: [&str; 4] = ["/run/media", "/usr/local", "/usr/share", "/usr/src"];

/// The files that a stack gets from this machine.
#[derive(Default)]
pub(super) struct Files {
    /// The sources of bind mounts, each with whether a member may write to it.
    binds: BTreeMap<PathBuf, bool>,
    mounts: BTreeMap<PathBuf, Mount>,
    /// By their names at the top of the bundle.
    shipped: BTreeMap<String, Vec<Item>>,
    pub(super) secret_files: BTreeMap<String, SecretFile>,
    /// For the plan: each source, and what becomes of it.
    pub(super) rows: BTreeMap<String, String>,
    /// What stays on this machine, each with the reason.
    pub(super) left_behind: Vec<String>,
}

/// A file that the Compose file or a variable gives.
pub(super) struct Inline<'a> {
    pub(super) name: &'a str,
    pub(super) bytes: Vec<u8>,
    pub(super) is_secret: bool,
    pub(super) mode: u32,
    pub(super) owner: (u64, u64),
}

struct Item {
    /// Below its source, which has the empty path.
    path: PathBuf,
    mode: u32,
    owner: (u64, u64),
    body: Body,
}

enum Body {
    Folder,
    Link(PathBuf),
    File(PathBuf, u64),
    Bytes(Vec<u8>),
    /// The bundle has an empty file.
    Secret(Vec<u8>),
}

/// Why a whole source is not shipped.
enum Obstacle {
    Data(String),
    /// That makes data only of a source that a member may write to.
    Unusable(String),
}

/// How one source is read.
struct Walk<'a> {
    top: &'a Path,
    /// Other sources inside it, which are shipped by themselves.
    nested: Vec<&'a Path>,
    is_writable: bool,
    /// It is the project's folder, or holds that.
    is_project: bool,
    own_users: [u32; 2],
    /// The single files and folders that stay here.
    left_out: Vec<PathBuf>,
}

impl Files {
    pub(super) fn new(binds: BTreeMap<PathBuf, bool>) -> Self {
        Self { binds, ..Self::default() }
    }

    /// `None` if there is nothing to mount.
    pub(super) fn bind(&mut self, path: &Path, source: &Source) -> Result<Option<Mount>, String> {
        if let Some(mount) = self.mounts.get(path) {
            return Ok(Some(mount.clone()));
        }
        let shown = source.shown(path);
        check_is_not_of_host(path, source).map_err(|why| format!("`{shown}` {why}"))?;
        let is_time_zone = TIME_ZONE.iter().any(|zone| path == *zone);
        // Members have to see each other's changes.
        let is_writable = !is_time_zone
            && self.binds.iter().any(|(other, writes)| *writes && (other.starts_with(path) || path.starts_with(other)));
        let (items, fate, is_kept) = match path.metadata() {
            Ok(about) => self
                .read(path, &about, is_writable, source)
                .map_err(|why| format!("`{shown}` can't be shipped, since {why}"))?,
            Err(_) if is_time_zone => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (Vec::new(), "kept; it does not exist here".to_owned(), true)
            }
            Err(error) => return Err(format!("`{shown}` can't be read: {error}")),
        };
        let content = match items.is_empty() {
            true => Content::Nothing,
            false => self.ship(&shown, items).map_err(|error| format!("`{shown}` can't be read: {error}"))?,
        };
        let mount = Mount { kept: is_kept.then(|| place_of(path, source)), content, read_only: false };
        self.rows.insert(shown, fate);
        self.mounts.insert(path.to_owned(), mount.clone());
        Ok(Some(mount))
    }

    pub(super) fn read_secret(&self, path: &Path, source: &Source) -> Result<Vec<u8>, String> {
        check_is_not_of_host(path, source)?;
        match path.metadata() {
            Ok(about) if about.len() > MAX_SECRET_BYTES => {
                Err(format!("has more than {MAX_SECRET_BYTES} bytes: mount it as a file"))
            }
            _ => fs::read(path).map_err(|error| format!("can't be read: {}: {error}", source.shown(path))),
        }
    }

    pub(super) fn inline(&mut self, Inline { name, bytes, is_secret, mode, owner }: Inline<'_>) -> Mount {
        let body = if is_secret { Body::Secret(bytes) } else { Body::Bytes(bytes) };
        self.rows.insert(name.to_owned(), if is_secret { "shipped as a secret" } else { "shipped" }.to_owned());
        let shipped = self.ship(name, vec![Item { path: PathBuf::new(), mode, owner, body }]);
        Mount { kept: None, content: shipped.unwrap_or_default(), read_only: true }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shipped.is_empty()
    }

    pub(super) fn pack(&self) -> io::Result<Bundle> {
        let mut archive = tar::Builder::new(BufWriter::new(large_file()?));
        for (name, item) in self.shipped.iter().flat_map(|(name, items)| items.iter().map(move |item| (name, item))) {
            item.append_to(&mut archive, name)?;
        }
        Bundle::of_tar(archive.into_inner()?.into_inner()?)
    }

    /// Returns what is shipped, the words for the plan, and whether it has a place in the volume.
    fn read(
        &mut self,
        top: &Path,
        about: &Metadata,
        is_writable: bool,
        source: &Source,
    ) -> Result<(Vec<Item>, String, bool), String> {
        let nested = self.binds.keys().filter(|other| is_writable && other.starts_with(top) && *other != top);
        let owner_of_project = source.folder.metadata().map_or(0, |about| about.uid());
        let mut walk = Walk {
            top,
            nested: nested.map(PathBuf::as_path).collect(),
            is_writable,
            is_project: source.folder.starts_with(top),
            own_users: [geteuid().as_raw(), owner_of_project],
            left_out: Vec::new(),
        };
        match walk.items(about) {
            Ok(items) => {
                if let Some(first) = walk.left_out.first() {
                    let more = if walk.left_out.len() > 1 {
                        format!(" and {} more", walk.left_out.len() - 1)
                    } else {
                        String::new()
                    };
                    self.left_behind
                        .push(format!("{}{more}, which a container seems to have written", source.shown(first)));
                }
                let files = items.iter().filter(|item| !matches!(item.body, Body::Folder)).count();
                let secrets = items.iter().filter(|item| matches!(item.body, Body::Secret(_))).count();
                let secrets = if secrets > 0 { format!(", {secrets} of them as secrets") } else { String::new() };
                let shipped =
                    format!("shipped: {files} file(s), {}{secrets}", human_bytes(items.iter().map(Item::bytes).sum()));
                Ok((items, if is_writable { format!("kept, and {shipped}") } else { shipped }, is_writable))
            }
            Err(Obstacle::Unusable(why)) if !is_writable => Err(why),
            Err(Obstacle::Data(why) | Obstacle::Unusable(why)) => {
                self.left_behind.push(format!("{}, since {why}", source.shown(top)));
                let body = if about.is_dir() { Body::Folder } else { Body::Bytes(Vec::new()) };
                Ok((vec![Item::new(PathBuf::new(), about, body)], "kept, and not shipped".to_owned(), true))
            }
        }
    }

    /// The entry's name changes with all but the contents of secrets, which could be guessed from it.
    fn ship(&mut self, source: &str, items: Vec<Item>) -> io::Result<Content> {
        let mut hasher = tar::Builder::new(blake3::Hasher::new());
        hasher.get_mut().write_all(source.as_bytes())?;
        items.iter().try_for_each(|item| item.append_to(&mut hasher, "top"))?;
        let name = format!("{:.20}", hasher.into_inner()?.finalize().to_hex());
        for item in &items {
            if let Body::Secret(bytes) = &item.body {
                let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
                let secret = text.map_or_else(|| hex::encode(bytes), str::to_owned);
                let file = SecretFile { content: Text::Secret { secret }, is_hex: text.is_none() };
                self.secret_files.insert(item.path_below(&name).to_string_lossy().into_owned(), file);
            }
        }
        self.shipped.insert(name.clone(), items);
        Ok(Content::Shipped(name))
    }
}

impl Walk<'_> {
    /// Each folder comes before its content.
    fn items(&mut self, about: &Metadata) -> Result<Vec<Item>, Obstacle> {
        let most = if self.is_writable && !self.is_project { MOST_WRITABLE_BYTES } else { MOST_BYTES };
        let (mut items, mut bytes) = (Vec::new(), 0);
        let mut open = vec![(PathBuf::new(), about.clone())];
        while let Some((below, about)) = open.pop() {
            let path = PathBuf::from_iter(self.top.iter().chain(&below));
            let unreadable =
                |error: io::Error| Obstacle::Unusable(format!("`{}` can't be read: {error}", path.display()));
            let Some(body) = self.body_of(&path, &about)? else { continue };
            if matches!(body, Body::Folder) {
                let inside = |entry: io::Result<fs::DirEntry>| {
                    entry.and_then(|it| Ok((below.join(it.file_name()), it.metadata()?)))
                };
                let mut entries = fs::read_dir(&path)
                    .and_then(|all| all.map(inside).collect::<io::Result<Vec<_>>>())
                    .map_err(unreadable)?;
                entries.sort_by(|(one, _), (other, _)| other.cmp(one));
                open.extend(entries);
            }
            let item = Item::new(below, &about, body);
            bytes += item.bytes();
            items.push(item);
            if bytes > most || items.len() > MOST_FILES {
                return Err(Obstacle::Data(format!("it has more than {} or {MOST_FILES} files", human_bytes(most))));
            }
        }
        Ok(items)
    }

    /// `None` for what is left out.
    fn body_of(&mut self, path: &Path, about: &Metadata) -> Result<Option<Body>, Obstacle> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let unreadable = |error: io::Error| Obstacle::Unusable(format!("`{name}` can't be read: {error}"));
        let is_private = has_mesh_keys(path, about) || self.is_project && is_private_folder(path);
        if self.nested.contains(&path) || path != self.top && is_private {
            return Ok(None);
        }
        let is_database = self.is_writable && about.is_file() && is_database(path);
        if is_database && !self.is_project {
            return Err(Obstacle::Data(format!("`{name}` is a database")));
        }
        if is_database || self.is_writable && path != self.top && !self.own_users.contains(&about.uid()) {
            self.left_out.push(path.to_owned());
            return Ok(None);
        }
        let is_secret = || holds_secret(path, about.len()) || path.ancestors().skip(1).any(is_folder_of_logins);
        Ok(Some(match about.file_type() {
            kind if kind.is_dir() => Body::Folder,
            kind if kind.is_symlink() => Body::Link(path.read_link().map_err(unreadable)?),
            kind if !kind.is_file() => return Ok(None),
            _ if about.len() == 0 || !is_secret() => {
                File::open(path).map(|_| Body::File(path.to_owned(), about.len())).map_err(unreadable)?
            }
            _ if about.len() <= MAX_SECRET_BYTES => Body::Secret(fs::read(path).map_err(unreadable)?),
            _ => {
                return Err(Obstacle::Unusable(format!(
                    "`{name}` seems to be a secret, and has more than {MAX_SECRET_BYTES} bytes"
                )));
            }
        }))
    }
}

impl Item {
    fn new(path: PathBuf, about: &Metadata, body: Body) -> Self {
        Self { path, mode: about.mode() & 0o777, owner: (about.uid().into(), about.gid().into()), body }
    }

    fn bytes(&self) -> u64 {
        match &self.body {
            Body::File(_, bytes) => *bytes,
            Body::Bytes(bytes) => bytes.len() as u64,
            Body::Folder | Body::Link(_) | Body::Secret(_) => 0,
        }
    }

    fn path_below(&self, top: &str) -> PathBuf {
        Path::new(top).iter().chain(&self.path).collect()
    }

    fn append_to(&self, archive: &mut tar::Builder<impl io::Write>, top: &str) -> io::Result<()> {
        let (mut header, path) = (Header::new_gnu(), self.path_below(top));
        header.set_mode(self.mode);
        header.set_uid(self.owner.0);
        header.set_gid(self.owner.1);
        header.set_size(self.bytes());
        header.set_entry_type(match self.body {
            Body::Folder => EntryType::Directory,
            Body::Link(_) => EntryType::Symlink,
            _ => EntryType::Regular,
        });
        match &self.body {
            Body::Link(target) => archive.append_link(&mut header, path, target),
            Body::Bytes(bytes) => archive.append_data(&mut header, path, &bytes[..]),
            Body::File(file, bytes) => {
                let mut content = File::open(file)?.take(*bytes);
                archive.append_data(&mut header, path, &mut content)?;
                if content.limit() == 0 {
                    Ok(())
                } else {
                    Err(io::Error::other(format!("{} has changed meanwhile", file.display())))
                }
            }
            Body::Folder | Body::Secret(_) => archive.append_data(&mut header, path, io::empty()),
        }
    }
}

fn check_is_not_of_host(path: &Path, source: &Source) -> Result<(), String> {
    if TIME_ZONE.iter().any(|zone| path == *zone) {
        return Ok(());
    }
    let (real, about) = (path.canonicalize().unwrap_or_else(|_| path.to_owned()), path.metadata().ok());
    // A project may itself lie in a system folder, and have its files beside it.
    let around = source.folder.parent().filter(|parent| parent.components().count() > 2).unwrap_or(&source.folder);
    let is_system = |path: &Path| {
        let is_in = |trees: &[&str]| trees.iter().any(|tree| path.starts_with(tree));
        !path.starts_with(around)
            && (is_in(&SYSTEM_TREES) && !is_in(&NOT_SYSTEM) || SYSTEM_FOLDERS.iter().any(|it| path == *it))
    };
    let is_special = about.as_ref().is_some_and(|about| !about.is_dir() && !about.is_file());
    if is_special || is_system(path) || is_system(&real) || path.ends_with("docker.sock") {
        return Err(NEEDS_HOST.to_owned());
    }
    let is_among_own_logins = !real.starts_with(&source.folder) && real.ancestors().any(is_folder_of_logins);
    if holds_home(&real) || is_among_own_logins || about.is_some_and(|about| has_mesh_keys(&real, &about)) {
        return Err("has your own logins, and would be shipped: copy what the service needs into the project's folder"
            .to_owned());
    }
    Ok(())
}

/// In a project's folder, it is not shipped.
pub(super) fn is_private_folder(path: &Path) -> bool {
    path.ends_with(".git") || is_folder_of_logins(path)
}

fn is_folder_of_logins(path: &Path) -> bool {
    is_login(path.to_string_lossy().trim_start_matches('/'), true)
}

/// Whether the place is that of the project's folder, or of one around it.
pub(super) fn holds_project(place: &Path) -> bool {
    place.parent() == Some(FOLDERS.as_ref())
}

/// It stays the same when the project's folder is moved, or cloned elsewhere.
fn place_of(path: &Path, source: &Source) -> String {
    let shown = source.shown(path);
    let levels = shown.split('/').take_while(|part| *part == "..").count();
    let top = match levels {
        0 if shown.starts_with('/') => "host".to_owned(),
        0 => "project".to_owned(),
        levels => format!("up{levels}"),
    };
    let below = shown.split('/').filter(|part| !matches!(*part, "" | "." | ".."));
    Vec::from_iter([FOLDERS, &top].into_iter().chain(below)).join("/").replace(':', "%3A")
}
