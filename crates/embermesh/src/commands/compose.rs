//! Turns a Compose file into a [stack](embermesh_types::stack). The user's own Compose reads the file.
//!
//! | module | job |
//! | --- | --- |
//! | `config` | what `docker compose config` prints |
//! | `plan` | the whole stack, and what is refused |
//! | `member`, `mounts`, `ports` | one service's keys |
//! | `files` | which files of this machine are shipped |
//! | `data` | the data of a project that runs here |

mod config;
mod data;
mod files;
mod member;
mod mounts;
mod plan;
mod ports;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use embermesh_types::text;
use serde_json::json;
use tokio::process::Command;
use tokio::time::timeout;

pub(super) use self::plan::Plan;
pub(super) use self::ports::{Offer, main_among};
use super::CommandError;
use super::cli::deploy::ComposeArgs;
use super::folder::{apart, unusable};
use super::output::{Output, visible};

/// Compose finds a file with such a name by itself, and then adds its override file.
const USUAL_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];
const PROGRAMS: [&[&str]; 2] = [&["docker", "compose"], &["docker-compose"]];
/// A file may include another from a server.
const QUERY: Duration = Duration::from_secs(120);
const BUILD: Duration = Duration::from_hours(4);

/// A Compose project on this machine.
#[derive(Clone)]
pub(super) struct Project {
    /// Its real path.
    folder: PathBuf,
    program: &'static [&'static str],
    /// Those that name files and profiles.
    options: Vec<OsString>,
    env_options: Vec<OsString>,
    /// The Compose files that are known without reading them.
    files: Vec<PathBuf>,
    env_files: Vec<PathBuf>,
}

pub(super) fn is_compose_file(path: &Path) -> bool {
    !path.is_dir()
        && path.extension().is_some_and(|it| it.eq_ignore_ascii_case("yml") || it.eq_ignore_ascii_case("yaml"))
}

pub(super) fn file_in(folder: &Path) -> Option<PathBuf> {
    USUAL_NAMES.iter().map(|name| folder.join(name)).find(|file| file.is_file())
}

impl Project {
    pub(super) async fn open(file: &Path, args: &ComposeArgs, env_files: &[PathBuf]) -> Result<Self, CommandError> {
        let whole = |path: &PathBuf| {
            let whole = path.metadata().and_then(|_| std::path::absolute(path));
            whole.map_err(|error| CommandError::Input(format!("cannot read {}: {error}", path.display())))
        };
        let file = whole(&file.to_owned())?;
        let folder = file.parent().unwrap_or(&file).canonicalize().map_err(unusable)?;
        let mut files = vec![folder.join(file.file_name().unwrap_or_default())];
        let usual = Vec::from_iter(USUAL_NAMES.iter().map(|name| folder.join(name)).filter(|it| it.exists()));
        let mut options = Vec::new();
        if usual == files && args.r#override.is_empty() {
            files.extend(USUAL_NAMES.map(|name| folder.join(name.replace('.', ".override."))));
        } else {
            files.extend(args.r#override.iter().map(whole).collect::<Result<Vec<_>, _>>()?);
            options.extend(files.iter().flat_map(|file| ["--file".into(), file.into()]));
        }
        let mut env_files = env_files.iter().map(whole).collect::<Result<Vec<_>, _>>()?;
        let env_options = Vec::from_iter(env_files.iter().flat_map(|file| ["--env-file".into(), file.into()]));
        options.extend(args.profile.iter().flat_map(|profile| ["--profile".into(), profile.into()]));
        env_files.push(folder.join(".env"));
        Ok(Self { folder, program: find_compose().await?, options, env_options, files, env_files })
    }

    /// Passes Compose's warnings on, such as that of a variable without a value.
    pub(super) async fn plan(&self, output: &mut Output<'_>) -> Result<Plan, CommandError> {
        let (json, warnings) = self.run(&["config", "--format", "json"], QUERY).await?;
        for warning in
            BTreeSet::from_iter(warnings.lines().filter(|line| !line.contains("is obsolete")).map(message_in))
        {
            output.remark(&format!("warning: {}", visible(&warning)));
        }
        let config = config::parse(&json).map_err(unusable)?;
        let read = |files: &[PathBuf]| Vec::from_iter(files.iter().filter_map(|file| text::read(file).ok())).join("\n");
        let source = plan::Source {
            folder: self.folder.clone(),
            text: read(&self.files),
            env_text: read(&self.env_files),
            variables: self
                .values_of(
                    config
                        .secrets
                        .values()
                        .chain(config.configs.values())
                        .filter_map(|it| it.environment.as_ref())
                        .collect(),
                )
                .await?,
        };
        apart(move || Plan::of(config, &source)).await.map_err(unusable)
    }

    /// Compose prints only the name of a secret's variable. So it gets a second file, which has nothing but those.
    async fn values_of(&self, names: Vec<&String>) -> Result<BTreeMap<String, Option<String>>, CommandError> {
        if names.is_empty() {
            return Ok(BTreeMap::new());
        }
        let environment = BTreeMap::from_iter(names.into_iter().map(|name| (name, None::<()>)));
        let file = tempfile::NamedTempFile::new().map_err(unusable)?;
        let text = json!({"name": "values", "services": {"values": {"image": "none", "environment": environment}}});
        std::fs::write(&file, text.to_string()).map_err(unusable)?;
        let options =
            vec!["--project-directory".into(), self.folder.clone().into(), "--file".into(), file.path().into()];
        let (json, _) = Self { options, ..self.clone() }.run(&["config", "--format", "json"], QUERY).await?;
        Ok(config::parse(&json).map_err(unusable)?.services.remove("values").unwrap_or_default().environment)
    }

    /// The user sees its output.
    pub(super) async fn build(&self, members: &BTreeSet<String>) -> Result<(), CommandError> {
        let mut command = self.command(&["build", "--"]);
        command.args(members).stdout(io::stderr()).stderr(io::stderr());
        match timeout(BUILD, command.status()).await.unwrap_or_else(|late| Err(late.into())).map_err(unusable)? {
            status if status.success() => Ok(()),
            status => Err(CommandError::Input(format!("the build has failed ({status}), so nothing was changed"))),
        }
    }

    /// Returns its output and its warnings.
    async fn run(&self, args: &[&str], patience: Duration) -> Result<(Vec<u8>, String), CommandError> {
        let failed = |why: &str| CommandError::Input(format!("`{} {}` {why}", self.program.join(" "), args[0]));
        let ended = timeout(patience, self.command(args).output()).await;
        let ended = ended.map_err(|_| failed(&format!("took longer than {patience:?}")))?.map_err(unusable)?;
        let said = String::from_utf8_lossy(&ended.stderr).into_owned();
        if !ended.status.success() {
            return Err(failed(&format!("says: {}", Vec::from_iter(said.lines().map(message_in)).join("\n"))));
        }
        Ok((ended.stdout, said))
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = command_of(self.program);
        command
            .args(&self.options)
            .args(&self.env_options)
            .args(args)
            .current_dir(&self.folder)
            .env("PWD", &self.folder)
            .env_remove("COMPOSE_FILE");
        command
    }
}

/// Compose 1 prints no JSON.
async fn find_compose() -> Result<&'static [&'static str], CommandError> {
    for program in PROGRAMS {
        if let Ok(Ok(ended)) = timeout(QUERY, command_of(program).args(["version", "--short"]).output()).await
            && ended.status.success()
            && !ended.stdout.starts_with(b"1.")
        {
            return Ok(program);
        }
    }
    Err(CommandError::Input(
        "Docker Compose reads this file, and this machine has no `docker compose` or `docker-compose` of version 2 or later: \
         install the package docker-compose-plugin of Docker's repository, docker-compose on Debian 13, or docker-compose-v2 on \
         Ubuntu. The nodes need none"
            .to_owned(),
    ))
}

fn command_of(program: &[&str]) -> Command {
    let mut command = Command::new(program[0]);
    command.args(&program[1..]).stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Without a terminal, Compose writes `time="…" level=warning msg="…"`.
fn message_in(line: &str) -> String {
    let quoted = line.split_once(" msg=").and_then(|(_, message)| serde_json::from_str(message).ok());
    quoted.unwrap_or_else(|| line.to_owned())
}
