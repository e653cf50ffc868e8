//! Installs what a Python project's lock file names, from its sources and with its hashes. Where that can't be done, another
//! list decides, unless a stranger's package could come in that way.
//!
//! uv installs for any platform. The other tools install only for this machine, so pip gets their list, and resolves nothing.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use embermesh_types::text;
use tokio::process::Command;

use super::inputs::Input;
use super::pyproject::{PYPROJECT, Pyproject, workspace_of};
use super::python::REQUIREMENTS;
use super::requirements::{self, extras, name_in_index, normalized};
use super::{Job, pip, poetry, run, unmet, uv};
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
    /// Installs the modules if a lock decides them, and returns whether one does. Warns of each list that is not followed.
    pub(super) async fn follow(project: &Pyproject, job: &mut Job<'_>) -> io::Result<bool> {
        let all = Self::all(job)?;
        let listed = requirements::with_included(&job.project.join(REQUIREMENTS), job);
        let may_decide = |lock: &&Self| {
            let is_wanted = !job.terms.unwanted_locks.contains(&lock.name);
            match &listed {
                Some(lines) => is_wanted && (!lock.may_yield_to(lines, project) || lock.may_give(lines, project)),
                None => (is_wanted && lock.has_tool) || !lock.may_yield_to_project(project),
            }
        };
        let mut chosen = all.iter().filter(may_decide).min_by_key(|lock| (!lock.has_own_sources(), !lock.has_tool));
        if let Some(lock) = chosen {
            let has_decided = lock.install_or_yield(listed.as_deref(), project, job).await?;
            chosen = has_decided.then_some(lock);
        }
        let requirements = listed.map(|_| REQUIREMENTS);
        let followed = chosen.map(|lock| lock.name).or(requirements).unwrap_or(PYPROJECT);
        for name in all.iter().map(|lock| lock.name).chain(requirements).filter(|name| *name != followed) {
            job.record.warnings.push(format!("{name} is not followed: the modules are those of {followed}"));
        }
        Ok(chosen.is_some())
    }

    /// Returns `false`, and leaves nothing installed, if another list has to decide. `listed` are the lines of a requirements.txt.
    async fn install_or_yield(
        &self,
        listed: Option<&[String]>,
        project: &Pyproject,
        job: &mut Job<'_>,
    ) -> io::Result<bool> {
        let may_yield = listed.is_some_and(|lines| self.may_yield_to(lines, project));
        let is_public = self.is_public(project);
        // A lock lacks the packages that only other versions need.
        let is_for_other_python = project.excludes(&job.platform.version).is_some();
        let exported = if is_for_other_python {
            Err(io::Error::other(format!(
                "{} is not for the nodes' Python: allow that and lock again, or deploy an image",
                self.name
            )))
        } else {
            self.export(project, job).await
        };
        match exported {
            Ok(exported) => self.install(&exported, project, job).await?,
            Err(_) if may_yield => return Ok(false),
            Err(_) if is_public && self.format == Format::Uv => self.install_versions(project, job).await?,
            Err(_) if is_public && is_for_other_python => return Ok(false),
            Err(error) => return Err(error),
        }
        let listed = listed.unwrap_or_default();
        let unmet = unmet::first(listed, &job.packages(), may_yield);
        let Some(line) = unmet.or_else(|| unmet::first_located(listed, &self.text)) else { return Ok(true) };
        if !may_yield {
            return Err(io::Error::other(format!(
                "{REQUIREMENTS} asks for `{line}`, which {} does not give, and pip might take a stranger's packages for those \
                 of the lock's sources: make the two agree, or name your index in {REQUIREMENTS}",
                self.name
            )));
        }
        fs::remove_dir_all(job.packages())?;
        fs::create_dir(job.packages())?;
        job.record.packages.clear();
        job.record.is_by_uv = false;
        Ok(false)
    }

    /// The lock in the form of PEP 751 if uv installs it, and otherwise as requirements.
    async fn export(&self, project: &Pyproject, job: &Job<'_>) -> io::Result<String> {
        if !self.has_tool {
            return Err(io::Error::other(format!(
                "only {} can follow {}, and it is not on PATH: install it, or export a {REQUIREMENTS} with hashes",
                self.format.tool(),
                self.name
            )));
        }
        match self.format {
            Format::Uv => {
                let own = if project.has_commands() { "" } else { " --no-emit-project" };
                let member = member_option(project);
                self.ask(&format!("export --locked --no-dev --format pylock.toml{own}{member}"), job).await
            }
            Format::Standard => Ok(self.text.clone()),
            Format::Poetry => match poetry::requirements(&self.text) {
                Some(listed) if !poetry::has_export(&self.folder).await => {
                    self.ask("check --lock", job).await.map(|_| listed)
                }
                _ => self.ask("export --with-credentials", job).await.map_err(poetry::with_advice),
            },
            Format::Pdm => self.ask("export --prod", job).await,
            Format::Pipenv => self.ask("requirements --hash", job).await,
        }
    }

    async fn install(&self, exported: &str, project: &Pyproject, job: &mut Job<'_>) -> io::Result<()> {
        match self.format {
            Format::Uv => uv::install(exported, &self.folder, job).await,
            Format::Standard => {
                uv::install(exported, &self.folder, job).await?;
                self.install_listed("", project, job).await
            }
            Format::Poetry if self.has_own_sources() => {
                self.install_listed(exported, project, job).await.map_err(poetry::with_advice)
            }
            _ => self.install_listed(exported, project, job).await,
        }
    }

    /// For an old uv, or another Python: pip gets the versions without their hashes, so it can add what the lock lacks.
    async fn install_versions(&self, project: &Pyproject, job: &mut Job<'_>) -> io::Result<()> {
        let args = format!("export --locked --no-dev --no-hashes --no-emit-project{}", member_option(project));
        let exported = self.ask(&args, job).await?;
        job.record.warnings.push(format!("only the versions of {} are followed, and not its hashes", self.name));
        pip::install_lines(&Vec::from_iter(exported.lines().chain(project.has_commands().then_some("."))), job).await
    }

    /// pip takes requirements with hashes only by themselves.
    async fn install_listed(&self, listed: &str, project: &Pyproject, job: &mut Job<'_>) -> io::Result<()> {
        let lines = requirements::lines(listed);
        let is_option = |line: &&str| line.starts_with('-') && !line.starts_with("-e");
        let (options, packages): (Vec<_>, Vec<_>) = lines.iter().map(String::as_str).partition(is_option);
        let (hashed, mut others): (Vec<_>, Vec<_>) = packages.into_iter().partition(|line| line.contains("--hash"));
        if let Some(name) = others.iter().find_map(|line| name_in_index(line))
            && !self.is_public(project)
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
        names_own_source(&self.text)
    }

    fn is_public(&self, project: &Pyproject) -> bool {
        !self.has_own_sources() && project.other_origin().is_none()
    }

    /// Whether no stranger's package can come in by these requirements.
    fn may_yield_to(&self, lines: &[String], project: &Pyproject) -> bool {
        let has_option = |option| lines.iter().any(|line| line.starts_with(option));
        let names_public = lines.iter().any(|line| PUBLIC_HOSTS.iter().any(|host| line.contains(host)));
        let has_only_own_index = ["-i", "--index-url", "--no-index"].into_iter().any(has_option)
            && !has_option("--extra-index-url")
            && !names_public;
        // With one hash, pip demands one for every package.
        self.is_public(project)
            || has_only_own_index
            || locates_own_packages(lines, &self.text)
            || lines.iter().any(|line| line.contains("--hash"))
    }

    /// The same for the project's own list of dependencies.
    fn may_yield_to_project(&self, project: &Pyproject) -> bool {
        let lines = Vec::from_iter(project.dependencies().into_iter().map(str::to_owned));
        !self.has_own_sources() || locates_own_packages(&lines, &self.text)
    }

    /// Whether it is worth installing the lock for these requirements.
    fn may_give(&self, lines: &[String], project: &Pyproject) -> bool {
        let locked = normalized(&self.text);
        let optional = Vec::from_iter(project.optional_dependencies().filter_map(name_in_index).map(normalized));
        let has_extra = |line: &str, extra: &str| {
            let is_same = |own: &&str| name_in_index(own) == name_in_index(line);
            project.dependencies().into_iter().filter(is_same).flat_map(extras).any(|own| own == extra)
        };
        let is_given = |line: &String| match name_in_index(line).map(normalized) {
            Some(_) if !extras(line).all(|extra| has_extra(line, extra)) => false,
            Some(name) => locked.contains(&format!("\"{name}\"")) && !optional.contains(&name),
            None => Path::new(line) == Path::new("."),
        };
        self.has_tool && lines.iter().all(is_given)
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

/// Tells uv which member of a workspace is meant.
fn member_option(project: &Pyproject) -> String {
    project.name().map(|name| format!(" --package {name}")).unwrap_or_default()
}

fn names_own_source(text: &str) -> bool {
    let text = text.replace('\'', "\"").replace("editable = \".\"", "");
    let mut hosts = ["\"http://", "\"https://"].into_iter().flat_map(|scheme| text.split(scheme).skip(1));
    OTHER_SOURCES.iter().any(|mark| text.contains(mark))
        || hosts.any(|rest| !PUBLIC_HOSTS.iter().any(|host| rest.starts_with(host)))
}

/// Whether the requirements have a URL or a path for each package that a lock in TOML takes from elsewhere than PyPI.
fn locates_own_packages(lines: &[String], lock: &str) -> bool {
    let is_located = |name: &str| {
        let mut places = lines.iter().filter(|line| name_in_index(line).is_none() && !line.starts_with('-'));
        places.any(|line| {
            let place = line.split('@').next().unwrap_or(line).trim().trim_end_matches('/').trim_end_matches(".git");
            place.rsplit(['/', '=']).next().is_some_and(|last| normalized(last) == normalized(name))
        })
    };
    // The entry of a package that needs such a one repeats its source.
    let packages = lock.split("[[package]]").filter_map(|entry| entry.split("[package.metadata]").next());
    let own = Vec::from_iter(packages.filter(|entry| names_own_source(entry)));
    !own.is_empty()
        && own.iter().all(|entry| {
            entry.trim().strip_prefix("name = \"").and_then(|rest| rest.split('"').next()).is_some_and(is_located)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requirements_may_replace_a_lock_whose_own_packages_they_give_by_url_or_path() {
        let lock = "[[package]]\nname = \"acme\"\nsource = { git = \"https://git.example/acme\" }\n[[package]]\nname = \"web\"";
        let locates = |line: &str| locates_own_packages(&["web".to_owned(), line.to_owned()], lock);
        assert_eq!(
            ["acme @ git+https://git.example/a", "git+https://git.example/acme.git@v2", "../acme"].map(locates),
            [true; 3]
        );
        assert_eq!(["acme", "git+https://git.example/acme/other", "-f ./acme"].map(locates), [false; 3]);
    }
}
