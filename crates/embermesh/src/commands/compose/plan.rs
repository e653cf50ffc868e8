//! The stack that a Compose file becomes, and all that is refused or differs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use embermesh_types::stack::{Restart, Stack, Text, VOLUMES};

use super::config::{Config, Service};
use super::files::Files;
use super::member;
use super::mounts::{self, Mounts};
use super::ports::{self, Offer};
use crate::commands::bundle::Bundle;
use crate::commands::deploy::Pull;
use crate::commands::folder::apart;

/// A variable with such a word in its name is a secret, even if the file has its value.
const SECRET_WORDS: [&str; 5] = ["PASS", "SECRET", "TOKEN", "KEY", "CREDENTIAL"];

pub(in crate::commands) struct Plan {
    /// The project's.
    pub(in crate::commands) name: String,
    /// Without its front, its uploads and its bundle of files.
    pub(in crate::commands) stack: Stack,
    pub(in crate::commands) offers: Vec<Offer>,
    /// The members whose images are built on this machine.
    pub(in crate::commands) built: BTreeSet<String>,
    /// By image.
    pub(in crate::commands) pulls: BTreeMap<String, Pull>,
    /// Each as `MEMBER: KEY: why`.
    pub(in crate::commands) refusals: Vec<String>,
    pub(in crate::commands) notes: Vec<String>,
    files: Arc<Files>,
}

/// The project as the user has written it.
pub(super) struct Source {
    pub(super) folder: PathBuf,
    /// Of its Compose files.
    pub(super) text: String,
    /// Of its env files.
    pub(super) env_text: String,
    /// Those that give secrets and configs.
    pub(super) variables: BTreeMap<String, Option<String>>,
}

/// Gathers what there is to say about one part of the file.
pub(super) struct Remarks<'a> {
    part: &'a str,
    refusals: &'a mut Vec<String>,
    notes: &'a mut Vec<String>,
}

impl Plan {
    /// Blocks.
    pub(super) fn of(mut config: Config, source: &Source) -> io::Result<Self> {
        let (mut refusals, mut notes, mut offers) = (Vec::new(), Vec::new(), Vec::new());
        for (name, _) in
            config.services.extract_if(.., |_, service| service.deploy.replicas.or(service.scale) == Some(0))
        {
            Remarks { part: &name, refusals: &mut refusals, notes: &mut notes }
                .note("replicas", "is 0, so it is left out");
        }
        if config.services.is_empty() {
            return Err(io::Error::other(
                "the file has no service to run: add one, or give the --profile of those that it has",
            ));
        }
        let (mut stack, mut files) = (Stack::default(), Files::new(mounts::binds(&config)));
        for name in config.services.keys() {
            let remarks = &mut Remarks { part: name, refusals: &mut refusals, notes: &mut notes };
            let mut member = member::of(name, &config, source, remarks);
            Mounts { name, member: &mut member, config: &config, source, files: &mut files, remarks }.add_all();
            let own = ports::offers_of(name, &config, remarks);
            member.port = own.first().map(|offer| offer.at.port);
            offers.extend(own);
            stack.members.insert(name.clone(), member);
        }
        let remarks = &mut Remarks { part: "the file", refusals: &mut refusals, notes: &mut notes };
        member::refuse_others(&config.other, remarks);
        check_networks(&config, remarks);
        for (name, _) in config.volumes.iter().filter(|(_, keys)| keys.get("external").is_some_and(|it| it == true)) {
            remarks.note("volumes", &format!("`{name}` is external, but the stack gets one of its own"));
        }
        stack.secret_files = std::mem::take(&mut files.secret_files);
        let files_to_come = (!files.is_empty()).then(Default::default);
        refusals.extend(Stack { files: files_to_come, ..stack.clone() }.faults());
        let mut pulls = BTreeMap::new();
        for (name, service) in &config.services {
            let pull = pulls.entry(stack.members[name].image.clone()).or_insert(Pull::Never);
            *pull = pull_of(service).max(*pull);
        }
        let built = config.services.iter().filter(|(_, it)| it.build.is_some()).map(|(name, _)| name.clone()).collect();
        Ok(Self { name: config.name, stack, offers, built, pulls, refusals, notes, files: Arc::new(files) })
    }

    /// `None` if it ships no files.
    pub(in crate::commands) async fn pack_files(&self) -> io::Result<Option<Bundle>> {
        let files = self.files.clone();
        apart(move || (!files.is_empty()).then(|| files.pack()).transpose()).await
    }

    /// What is not shipped of its bind mounts, each with the reason.
    pub(in crate::commands) fn left_behind(&self) -> &[String] {
        &self.files.left_behind
    }

    /// Each member with its image, and how it starts.
    pub(in crate::commands) fn member_rows(&self) -> Vec<Vec<String>> {
        let row = |(name, member): (&String, &embermesh_types::stack::Member)| {
            let image =
                if self.built.contains(name) { format!("{} (built here)", member.image) } else { member.image.clone() };
            let restart = match member.restart {
                Restart::No => "no",
                Restart::OnFailure(_) => "on failure",
                Restart::Always => "always",
            };
            let secrets = member.environment.values().filter(|value| matches!(value, Text::Secret { .. })).count();
            let after = Vec::from_iter(member.depends_on.keys().map(String::as_str)).join(", ");
            let variables = format!("{} ({secrets} secret)", member.environment.len());
            vec![
                name.clone(),
                image,
                if after.is_empty() { "-".to_owned() } else { after },
                restart.to_owned(),
                variables,
            ]
        };
        self.stack.members.iter().map(row).collect()
    }

    /// Each volume, bind mount, secret and config, with what becomes of it.
    pub(in crate::commands) fn data_rows(&self) -> Vec<Vec<String>> {
        let mut rows = BTreeMap::new();
        for (name, member) in &self.stack.members {
            for (path, kept) in member.mounts.iter().filter_map(|(path, mount)| Some((path, mount.kept.as_deref()?))) {
                match kept.split_once('/') {
                    Some((VOLUMES, volume)) => rows.insert(format!("volume {volume}"), "kept".to_owned()),
                    Some((embermesh_types::stack::MEMBERS, _)) => {
                        rows.insert(format!("{name}:{path}"), "kept".to_owned())
                    }
                    _ => None,
                };
            }
        }
        let declared = ("each VOLUME of an image".to_owned(), "kept".to_owned());
        rows.into_iter().chain(self.files.rows.clone()).chain([declared]).map(|(what, fate)| vec![what, fate]).collect()
    }
}

impl Source {
    /// It is secret unless the Compose file itself has all its parts.
    pub(super) fn text_of_word(&self, word: &str) -> Text {
        let is_written = |part: &str| self.text.contains(part) || self.text.contains(&part.replace('$', "$$"));
        text(word, word.split_whitespace().all(is_written))
    }

    /// It is secret unless one line of the Compose file has both, and no variable.
    pub(super) fn text_of_variable(&self, name: &str, value: &str) -> Text {
        let has_both =
            |line: &str| !line.contains('$') && line.split_once(name).is_some_and(|(_, rest)| rest.contains(value));
        let is_password = SECRET_WORDS.iter().any(|word| name.to_uppercase().contains(word))
            || value.contains("://") && value.contains('@');
        text(value, value.is_empty() || !is_password && self.text.lines().any(has_both))
    }

    /// Compose has made the path whole. This is relative again if the user has written it so.
    pub(super) fn shown(&self, path: &Path) -> String {
        let common =
            self.folder.ancestors().enumerate().find_map(|(levels, top)| Some((levels, path.strip_prefix(top).ok()?)));
        let relative = |(levels, below): (usize, &Path)| {
            let top = if levels == 0 { vec!["."] } else { vec![".."; levels] };
            let parts = Vec::from_iter(top.into_iter().chain(below.iter().filter_map(|part| part.to_str())));
            // A variable may give only the beginning.
            let beginning = parts[..parts.len().min(levels + 1)].join("/");
            (levels == 0 || self.text.contains(&beginning) || self.env_text.contains(&beginning))
                .then(|| parts.join("/"))
        };
        common.and_then(relative).unwrap_or_else(|| path.display().to_string())
    }
}

impl Remarks<'_> {
    pub(super) fn refuse(&mut self, key: &str, why: &str) {
        self.refusals.push(format!("{}: {key}: {why}", self.part));
    }

    pub(super) fn note(&mut self, key: &str, what: &str) {
        self.notes.push(format!("{}: {key}: {what}", self.part));
    }
}

fn pull_of(service: &Service) -> Pull {
    match service.pull_policy.as_deref() {
        _ if service.build.is_some() => Pull::Missing,
        Some("never") => Pull::Never,
        None | Some("build" | "if_not_present" | "missing") => Pull::Missing,
        // Such as `daily`.
        Some(_) => Pull::Always,
    }
}

fn text(value: &str, is_plain: bool) -> Text {
    if is_plain { Text::Plain(value.to_owned()) } else { Text::Secret { secret: value.to_owned() } }
}

fn check_networks(config: &Config, remarks: &mut Remarks<'_>) {
    let used = BTreeSet::from_iter(config.services.values().flat_map(|service| service.networks.keys()));
    if used.len() > 1 {
        remarks.note("networks", "all members share one network, so each reaches all others");
    }
    for (name, network) in config.networks.iter().filter(|(name, _)| used.contains(name)) {
        if let Some(driver) = network.driver.as_deref().filter(|driver| !["bridge", "overlay"].contains(driver)) {
            remarks.refuse("networks", &format!("the driver `{driver}` of `{name}` {}", member::NEEDS_HOST));
        } else if network.external {
            remarks.note(
                "networks",
                &format!("`{name}` is external, but the members reach no container of another project"),
            );
        } else if network.enable_ipv6 || !network.ipam.is_empty() {
            remarks.note(
                "networks",
                &format!("the addresses of `{name}` are ignored: members get IPv4 addresses of 10.247.0.0/16"),
            );
        }
    }
}
