//! Remembers in an annotation which project an action was deployed from, and where a service's commands came from.

use std::path::Path;
use std::time::UNIX_EPOCH;

use embermesh_host::names::home_dir;
use embermesh_types::action::KeyValue;
use embermesh_types::annotations::DEPLOYED_FROM;
use embermesh_types::ports::Endpoint;
use serde::{Deserialize, Serialize};

use super::procfile::{WEB, WORKER};
use crate::commands::folder::Repository;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Origin {
    #[serde(flatten)]
    pub(super) project: Project,
    pub(super) worker: bool,
    /// Whether the command is the Procfile's `web` line, or a worker's `worker` line.
    pub(super) procfile: bool,
    /// The name of its line, if it is another.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) process: Option<String>,
    /// Whether the command was given on the command line.
    pub(super) typed_run: bool,
    /// Whether the Procfile decides the release command. `None` if the annotation does not say.
    pub(super) procfile_release: Option<bool>,
    /// The commands that are lines of the Procfile. Nodes run these by bash, as Heroku does.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) for_bash: Vec<String>,
    /// The values of `--port` for a stack. Otherwise its Compose file decides.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) ports: Vec<Endpoint>,
}

/// The marks by which a project is known again. A stored annotation may have only the name.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Project {
    /// Its place in its repository at the server, which is the same on each machine; or else its path.
    #[serde(rename = "project")]
    pub(super) name: String,
    /// Whether the name is that place.
    has_remote: bool,
    /// Whether its repository is a clone or a worktree of another.
    is_clone: bool,
    path: Option<String>,
    /// A hash of its repository's first commit, and its place in that.
    history: Option<String>,
    /// A hash of what stays the same when its folder is moved.
    inode: Option<String>,
}

impl Origin {
    pub(super) fn among(annotations: &[KeyValue]) -> Option<Self> {
        annotations.iter().find(|annotation| annotation.key == DEPLOYED_FROM)?.value.read()
    }

    /// Notes the Procfile's line that gives the command. `usual` is the one for this kind of service.
    pub(super) fn follow(&mut self, line: Option<&str>, usual: &str) {
        self.procfile = line == Some(usual);
        self.process = line.filter(|line| *line != usual).map(str::to_owned);
    }

    /// The name of that line.
    pub(super) fn line(&self) -> Option<&str> {
        let usual = if self.worker { WORKER } else { WEB };
        self.process.as_deref().or(self.procfile.then_some(usual))
    }
}

impl Project {
    /// `None` for what is neither a folder nor a file. `shop`, `shop.py` and `shop.zip` side by side are one project.
    pub(super) fn at(given: &Path) -> Option<Self> {
        let real = given.canonicalize().ok().filter(|real| real.is_dir() || real.is_file())?;
        let (folder, path) = match real.is_dir() {
            true => (&*real, real.clone()),
            false => (real.parent()?, real.with_file_name(real.file_stem()?.to_str()?.trim_suffix(".tar"))),
        };
        let below = |top: &Path, name: &str| {
            let joined = Path::new(name).join(path.strip_prefix(top).ok()?);
            Some(joined.to_string_lossy().trim_end_matches('/').to_owned())
        };
        let repository = Repository::around(folder);
        let at_server = repository.as_ref().and_then(|it| below(&it.top, &remote(&it.config()?)?));
        let history = repository.as_ref().and_then(|it| below(&it.top, &it.first_commit()?));
        let local =
            home_dir().and_then(|home| below(&home, "~")).unwrap_or_else(|| path.to_string_lossy().into_owned());
        Some(Self {
            has_remote: at_server.is_some(),
            is_clone: repository.as_ref().is_some_and(Repository::is_clone),
            name: at_server.unwrap_or_else(|| local.clone()),
            path: Some(local),
            history: history.as_deref().map(short_hash),
            inode: inode_of(folder).and_then(|inode| below(folder, &inode)).as_deref().map(short_hash),
        })
    }

    pub(super) fn is(&self, earlier: &Self) -> bool {
        let agree = |one: &Option<String>, other: &Option<String>| one.is_some() && one == other;
        if self.name.eq_ignore_ascii_case(&earlier.name) && (self.has_remote || self.name == earlier.name) {
            return true;
        }
        // Projects share a history if they began with one template, and a path if one pipeline builds them.
        if self.has_remote && earlier.has_remote {
            return agree(&self.history, &earlier.history) && agree(&self.inode, &earlier.inode);
        }
        // A copy beside the original is how a new project begins.
        let is_copy = !self.is_clone && !earlier.is_clone && earlier.is_still_here();
        agree(&self.history, &earlier.history) && !is_copy
            || earlier.path.is_none() && self.has_remote && self.name == without_port(&earlier.name)
            || agree(&self.inode, &earlier.inode)
            || self.path.as_ref() == Some(earlier.path.as_ref().unwrap_or(&earlier.name))
    }

    fn is_still_here(&self) -> bool {
        let path = Path::new(self.path.as_deref().unwrap_or_default());
        let in_home = path.strip_prefix("~").ok().zip(home_dir()).map(|(below, home)| home.join(below));
        in_home.as_deref().unwrap_or(path).exists()
    }
}

/// A stored annotation may have `host:2222/shop` as `host/2222/shop`.
fn without_port(name: &str) -> String {
    let parts = name.split('/').enumerate().filter(|(at, part)| *at != 1 || part.parse::<u16>().is_err());
    Vec::from_iter(parts.map(|(_, part)| part)).join("/")
}

/// The number of a deleted folder is used again, but not its time of birth.
fn inode_of(folder: &Path) -> Option<String> {
    let about = folder.metadata().ok()?;
    let born = about.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(format!("{}-{}", std::os::unix::fs::MetadataExt::ino(&about), born.as_nanos()))
}

fn short_hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..12].to_owned()
}

/// The host and path of a repository's `origin`, or of its first remote. `None` for a clone of a local folder.
fn remote(config: &str) -> Option<String> {
    let mut lines = config.split_once("[remote \"origin\"]").or_else(|| config.split_once("[remote \""))?.1.lines();
    let url =
        lines.find_map(|line| line.trim().strip_prefix("url")?.trim().strip_prefix('='))?.trim().trim_matches('"');
    let place = url.rsplit("://").next()?.rsplit('@').next()?.split('?').next()?;
    let (host, path) = place.split_once(if url.contains("://") { '/' } else { ':' })?;
    // SSH and HTTPS have different ports.
    let host = host.split(':').next().filter(|host| !host.is_empty() && !host.contains('/'))?;
    Some(format!("{host}/{}", path.trim_matches('/').trim_suffix(".git")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::process::Command;

    use serde_json::json;

    use super::*;

    #[test]
    fn a_repository_has_one_name_without_a_login_however_it_was_cloned() {
        for url in [
            "git@example.org:lab/shop.git",
            "https://ada:token@example.org/lab/shop/",
            "ssh://git@example.org:22/lab/shop",
        ] {
            assert_eq!(
                remote(&format!("[remote \"origin\"]\n\turl = {url}\n")).as_deref(),
                Some("example.org/lab/shop")
            );
        }
    }

    #[test]
    #[ignore = "needs git"]
    fn a_project_is_known_again_after_a_move_or_a_clone_and_no_other_is_taken_for_it() {
        const COMMIT: &str = "git init -q a; git -C a add .; git -C a -c user.name=a -c user.email=a@b commit -qm a";
        const REMOTE: &str = "git -C a remote add origin git@example.org:shop";
        for (first, then, folder, is_same) in [
            (":", "mkdir -p b/api", "b/api", false),
            (":", "mv a b", "b/api", true),
            (":", "rm -r a; mkdir -p a/api", "a/api", true),
            (":", &format!("{COMMIT}; {REMOTE}"), "a/api", true),
            (COMMIT, "git clone -q a b", "b/api", true),
            (COMMIT, "cp -r a b", "b/api", false),
            (COMMIT, "cp -r a b; rm -r a", "b/api", true),
            (COMMIT, "mkdir -p a/blog/api", "a/blog/api", false),
            (&format!("{COMMIT}; {REMOTE}"), "git -C a worktree add -q ../b", "b/api", true),
            (&format!("{COMMIT}; {REMOTE}"), "git -C a remote set-url origin git@example.org:store", "a/api", true),
            (&format!("{COMMIT}; {REMOTE}"), "cp -r a b; sed -i s/shop/blog/ b/.git/config", "b/api", false),
        ] {
            let top = tempfile::tempdir().unwrap();
            let project_after = |line: &str, folder: &str| {
                assert!(Command::new("sh").args(["-ec", line]).current_dir(top.path()).status().unwrap().success());
                Project::at(&top.path().join(folder)).unwrap()
            };
            let earlier = project_after(&format!("mkdir -p a/api; touch a/api/f; {first}"), "a/api");
            assert_eq!(project_after(then, folder).is(&earlier), is_same, "{first}, {then}");
        }
    }

    #[test]
    fn a_project_that_version_0_6_has_noted_is_known_again() {
        let top = tempfile::tempdir().unwrap();
        let project = Project::at(top.path()).unwrap();
        for (name, is_same) in [(&*project.name, true), ("~/other", false)] {
            let earlier: Origin = serde_json::from_value(json!({"project": name, "procfile": true})).unwrap();
            assert_eq!((project.is(&earlier.project), earlier.procfile), (is_same, true));
        }
        let cloned = Project { name: "example.org/shop".to_owned(), has_remote: true, ..Project::default() };
        assert!(cloned.is(&Project { name: "example.org/2222/shop".to_owned(), ..Project::default() }));
    }
}
