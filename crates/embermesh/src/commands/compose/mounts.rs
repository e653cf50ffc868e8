//! Turns the volumes, secrets and configs of one service into a member's mounts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use embermesh_types::stack::{Content, Member, Mount, Text, VOLUMES, place_of_anonymous};
use embermesh_types::text;

use super::config::{Config, Document, Grant, Number, Volume};
use super::files::{Files, Inline};
use super::plan::{Remarks, Source};

const SECRETS_FOLDER: &str = "/run/secrets";

pub(super) struct Mounts<'a, 'r> {
    pub(super) name: &'a str,
    pub(super) member: &'a mut Member,
    pub(super) config: &'a Config,
    pub(super) source: &'a Source,
    pub(super) files: &'a mut Files,
    pub(super) remarks: &'a mut Remarks<'r>,
}

/// The sources of all bind mounts, each with whether a member may write to it.
pub(super) fn binds(config: &Config) -> BTreeMap<PathBuf, bool> {
    let mut binds = BTreeMap::new();
    for volume in config.services.values().flat_map(|service| &service.volumes).filter(|it| it.kind == "bind") {
        *binds.entry(volume.source.clone().unwrap_or_default().into()).or_default() |= !volume.read_only;
    }
    binds
}

impl Mounts<'_, '_> {
    pub(super) fn add_all(&mut self) {
        let Config { services, secrets, configs, .. } = self.config;
        let service = &services[self.name];
        for line in &service.tmpfs {
            let (path, options) = line.split_once(':').unwrap_or((line, ""));
            self.member.tmpfs.insert(cleaned(path), options.to_owned());
        }
        for volume in &service.volumes {
            if let Err(why) = self.add_volume(volume) {
                self.remarks.refuse("volumes", &why);
            }
        }
        for (key, grants, documents) in [("secrets", &service.secrets, secrets), ("configs", &service.configs, configs)]
        {
            for grant in grants {
                let document = documents.get(&grant.source).ok_or_else(|| "is not defined".to_owned());
                if let Err(why) = document.and_then(|document| self.add_document(grant, document, key == "secrets")) {
                    self.remarks.refuse(key, &format!("`{}` {why}", grant.source));
                }
            }
        }
    }

    fn add_volume(&mut self, volume: &Volume) -> Result<(), String> {
        let (path, read_only) = (cleaned(&volume.target), volume.read_only);
        let kept = match (&*volume.kind, &volume.source) {
            ("bind", Some(source)) => {
                let mount = self.files.bind(Path::new(source), self.source)?;
                self.member.mounts.extend(mount.map(|mount| (path, Mount { read_only, ..mount })));
                return Ok(());
            }
            ("tmpfs", _) => {
                let size = volume.tmpfs.size.as_ref().map(|size| format!("size={}", size.value()));
                let mode = volume.tmpfs.mode.as_ref().map(|mode| format!("mode={:o}", mode.mode()));
                self.member.tmpfs.insert(path, Vec::from_iter(size.into_iter().chain(mode)).join(","));
                return Ok(());
            }
            ("volume", None) => place_of_anonymous(self.name, &path),
            ("volume", Some(name)) => {
                let keys = self.config.volumes.get(name).cloned().unwrap_or_default();
                if keys.contains_key("driver_opts") || keys.get("driver").is_some_and(|driver| driver != "local") {
                    return Err(format!(
                        "`{name}` has a `driver` or `driver_opts`, and a stack's files lie in the mesh: remove that"
                    ));
                }
                let parts = [VOLUMES, name].into_iter().chain(volume.volume.subpath.as_deref());
                cleaned(&Vec::from_iter(parts).join("/"))
            }
            (kind, _) => {
                return Err(format!("the type `{kind}` is not supported: use a volume, a bind mount or a tmpfs"));
            }
        };
        let is_filled = !volume.volume.nocopy && volume.volume.subpath.is_none();
        let content = if is_filled { Content::Image } else { Content::Nothing };
        self.member.mounts.insert(path, Mount { kept: Some(kept), content, read_only });
        Ok(())
    }

    fn add_document(&mut self, grant: &Grant, document: &Document, is_secret: bool) -> Result<(), String> {
        let folder = Path::new(if is_secret { SECRETS_FOLDER } else { "/" });
        let path = cleaned(&folder.join(grant.target.as_ref().unwrap_or(&grant.source)).to_string_lossy());
        let (bytes, is_secret) = match document {
            Document { file: Some(file), .. } if !is_secret || file.is_dir() => {
                file.metadata().map_err(|error| format!("can't be read: {}: {error}", file.display()))?;
                let mount = self.files.bind(file, self.source)?;
                self.member.mounts.extend(mount.map(|mount| (path, Mount { read_only: true, ..mount })));
                return Ok(());
            }
            Document { file: Some(file), .. } => (self.files.read_secret(file, self.source)?, true),
            Document { content: Some(content), .. } => (
                content.clone().into_bytes(),
                is_secret || !matches!(self.source.text_of_word(content), Text::Plain(_)),
            ),
            Document { environment: Some(name), .. } => {
                let value = self.source.variables.get(name).cloned().flatten();
                (
                    value
                        .ok_or_else(|| format!("needs the variable {}: set it", text::shortened(name, 80)))?
                        .into_bytes(),
                    true,
                )
            }
            _ => return Err("is external, and the mesh does not have it: give it a `file`".to_owned()),
        };
        let id = |id: &Option<Number>| id.as_ref().map_or(0, |id| id.value() as u64);
        let mode = grant.mode.as_ref().map_or(0o444, Number::mode);
        let inline = Inline { name: &grant.source, bytes, is_secret, mode, owner: (id(&grant.uid), id(&grant.gid)) };
        self.member.mounts.insert(path, self.files.inline(inline));
        Ok(())
    }
}

/// Without `.` and needless slashes.
fn cleaned(path: &str) -> String {
    PathBuf::from_iter(Path::new(path).components()).to_string_lossy().into_owned()
}
