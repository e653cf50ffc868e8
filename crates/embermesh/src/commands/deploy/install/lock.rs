//! Installs what a Python project's lock file names, from its sources and with its hashes, or refuses.
//!
//! uv installs for any platform. The other tools install only for this machine, so pip gets their list, and resolves nothing.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use embermesh_types::text;
use tokio::process::Command;

use super::inputs::Input;
use super::pyproject::{PYPROJECT, Pyproject, workspace_of};
use super::python::REQUIREMENTS;
use super::{Job, pip, poetry, requirements, run, uv};
use crate::commands::folder::unreadable;

/// The first that a project has counts.
pub(super) const FILES: [(&str, Format); 5] = [
    ("uv.lock", Format::Uv),
    ("poetry.lock", Format::Poetry),
    ("pdm.lock", Format::Pdm),
    ("Pipfile.lock", Format::Pipenv),
    ("pylock.toml", Format::Standard),
];
const PUBLIC_HOSTS: [&str; 3] = ["pypi.org/", "pypi.python.org/", "files.pythonhosted.org/"];
/// How the formats name a repository or a path.
const OTHER_SOURCES: [&str; 10] = [
    "ssh://",
    "file:/",
    "git@",
    "[package.source]",
    "path = \"",
    "\"path\": \"",
    "editable = \"",
    "directory = \"",
    "registry = \".",
    "registry = \"/",
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Uv,
    Poetry,
    Pdm,
    Pipenv,
    /// PEP 751.
    Standard,
}

pub(super) struct Lock {
    name: &'static str,
    format: Format,
    /// The project, or the root of its workspace.
    folder: PathBuf,
    text: String,
    has_tool: bool,
}

impl Format {
    fn tool(self) -> &'static str {
        match self {
            Self::Uv | Self::Standard => "uv",
            Self::Poetry => "poetry",
            Self::Pdm => "pdm",
            Self::Pipenv => "pipenv",
        }
    }
}

impl Lock {
    /// Warns of each list that is not followed.
    pub(super) fn deciding(project: &Pyproject, job: &mut Job<'_>) -> io::Result<Option<Self>> {
        let all = Self::all(job)?;
        let mut names = Vec::from_iter(all.iter().map(|lock| lock.name));
        let listed = text::read(&job.project.join(REQUIREMENTS)).ok();
        names.extend(listed.is_some().then_some(REQUIREMENTS));
        let may_decide = |lock: &Self| {
            let is_wanted = !job.terms.unwanted_locks.contains(&lock.name);
            match &listed {
                Some(listed) => is_wanted && !lock.yields_to(listed, project),
                None => is_wanted || lock.has_own_sources(),
            }
        };
        let chosen = all.into_iter().filter(may_decide).min_by_key(|lock| (!lock.has_own_sources(), !lock.has_tool));
        let followed = chosen.as_ref().map(|lock| lock.name).or(listed.map(|_| REQUIREMENTS)).unwrap_or(PYPROJECT);
        names.retain(|name| *name != followed);
        job.record
            .warnings
            .extend(names.iter().map(|name| format!("{name} is not followed: the modules are those of {followed}")));
        Ok(chosen)
    }

    pub(super) async fn install(&self, project: &Pyproject, job: &mut Job<'_>) -> io::Result<()> {
        let Self { name, format, folder, .. } = self;
        if !self.has_tool {
            let tool = format.tool();
            return Err(io::Error::other(format!(
                "only {tool} can follow {name}, and it is not on PATH: install it, or export a {REQUIREMENTS} with hashes"
            )));
        }
        let listed = match format {
            Format::Uv => {
                let own = if project.has_commands() { "" } else { " --no-emit-project" };
                let member = project.name().map(|name| format!(" --package {name}")).unwrap_or_default();
                let standard =
                    self.ask(&format!("export --locked --no-dev --format pylock.toml{own}{member}"), job).await?;
                return uv::install(&standard, folder, job).await;
            }
            Format::Standard => {
                uv::install(&self.text, folder, job).await?;
                String::new()
            }
            Format::Poetry => match poetry::requirements(&self.text) {
                Some(listed) if !poetry::has_export(folder).await => {
                    self.ask("check --lock", job).await.map(|_| listed)?
                }
                _ => self.ask("export --with-credentials", job).await.map_err(poetry::with_advice)?,
            },
            Format::Pdm => self.ask("export --prod", job).await?,
            Format::Pipenv => self.ask("requirements --hash", job).await?,
        };
        self.install_listed(&listed, project, job).await.map_err(|error| match format {
            Format::Poetry if self.has_own_sources() => poetry::with_advice(error),
            _ => error,
        })
    }

    /// pip takes requirements with hashes only by themselves.
    async fn install_listed(&self, listed: &str, project: &Pyproject, job: &mut Job<'_>) -> io::Result<()> {
        let lines = requirements::lines(listed);
        let is_option = |line: &&str| line.starts_with('-') && !line.starts_with("-e");
        let (options, packages): (Vec<_>, Vec<_>) = lines.iter().map(String::as_str).partition(is_option);
        let (hashed, mut others): (Vec<_>, Vec<_>) = packages.into_iter().partition(|line| line.contains("--hash"));
        if let Some(name) = others.iter().find_map(|line| name_in_index(line))
            && (self.has_own_sources() || project.other_origin().is_some())
        {
            return Err(io::Error::other(format!(
                "{} has no hash for `{name}`, so pip might take it from another index: lock it again with hashes",
                self.name
            )));
        }
        let has_itself = others.iter().any(|line| matches!(*line, "." | "-e ."));
        others.extend((project.has_commands() && !has_itself).then_some("."));
        for packages in [hashed, others].into_iter().filter(|packages| !packages.is_empty()) {
            pip::add(&[&options[..], &packages].concat(), job).await?;
        }
        Ok(())
    }

    fn all(job: &mut Job<'_>) -> io::Result<Vec<Self>> {
        let mut all = Vec::new();
        for (name, format) in FILES {
            let folder = if format == Format::Uv { workspace_of(&job.project) } else { &job.project };
            let file = folder.join(name);
            let inputs = &mut job.record.inputs;
            if inputs.note_path(&file, &[]) {
                inputs.note_path(&folder.join(PYPROJECT), &[]);
                let has_tool = inputs.note(Input::Program(format.tool().to_owned()));
                let text = text::read(&file).map_err(unreadable(&file))?;
                all.push(Self { name, format, folder: folder.to_owned(), text, has_tool });
            }
        }
        Ok(all)
    }

    /// Whether it has packages from elsewhere than PyPI, where a stranger's may have their names.
    fn has_own_sources(&self) -> bool {
        let text = self.text.replace('\'', "\"").replace("editable = \".\"", "");
        let mut hosts = ["\"http://", "\"https://"].into_iter().flat_map(|scheme| text.split(scheme).skip(1));
        OTHER_SOURCES.iter().any(|mark| text.contains(mark))
            || hosts.any(|rest| !PUBLIC_HOSTS.iter().any(|host| rest.starts_with(host)))
    }

    /// A requirements.txt counts where the lock can't give what it lists, unless a stranger's package could come in that way.
    fn yields_to(&self, listed: &str, project: &Pyproject) -> bool {
        let normal = |text: &str| text.to_ascii_lowercase().replace(['_', '.'], "-");
        let locked = normal(&self.text);
        let optional = Vec::from_iter(project.optional_dependencies().filter_map(name_in_index).map(normal));
        let is_given = |line: &String| match name_in_index(line).map(normal) {
            Some(name) => locked.contains(&format!("\"{name}\"")) && !optional.contains(&name),
            None => line == "-e .",
        };
        let lines = requirements::lines(listed);
        // With one hash, pip demands one for every package.
        let has_hashes = lines.iter().any(|line| line.contains("--hash"));
        let is_safe = has_hashes || !self.has_own_sources() && project.other_origin().is_none();
        is_safe && !(self.has_tool && lines.iter().all(is_given))
    }

    /// Returns what the lock's tool prints.
    async fn ask(&self, args: &str, job: &Job<'_>) -> io::Result<String> {
        let tool = self.format.tool();
        let file = job.scratch.join("printed");
        let mut command = Command::new(tool);
        command.args(args.split(' ')).current_dir(&self.folder).env("NO_COLOR", "1");
        run(&mut command, &format!("`{tool} {args}`"), File::create(&file)?).await?;
        text::read(&file)
    }
}

/// `None` for an option, a path or a URL.
fn name_in_index(line: &str) -> Option<&str> {
    let is_named = line.starts_with(char::is_alphanumeric) && !line.contains(['/', '@']);
    line.split(|c: char| !c.is_alphanumeric() && !"-_.".contains(c)).next().filter(|_| is_named)
}
