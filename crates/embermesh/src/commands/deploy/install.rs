//! `deploy --install`: runs the user's pip or npm for the platform of the nodes, outside the user's folder.
//!
//! Only a container knows its platform, since images and labels decide it. So a probe is deployed with the action's
//! settings. It fails its trial on purpose, with the platform as its error.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use serde_json::json;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::timeout;

use super::{Deployment, Failure};
use crate::commands::CommandError;
use crate::commands::folder::{self, NODE_MODULES};
use crate::output::Output;

const REQUIREMENTS: &str = "requirements.txt";
const PACKAGE: &str = "package.json";
const LOCKS: [&str; 2] = ["package-lock.json", "npm-shrinkwrap.json"];
const PATIENCE: Duration = Duration::from_secs(30 * 60);

const PYTHON_PROBE: &str = "import platform as p
raise RuntimeError('|'.join(['', 'probe', '%s.%s' % p.python_version_tuple()[:2], p.machine(), '-'.join(p.libc_ver()), '']))";
const NODEJS_PROBE: &str = "const libc = process.report.getReport().header.glibcVersionRuntime ? 'glibc' : 'musl';
throw new Error(['', 'probe', process.versions.node, process.arch, libc, ''].join('|'));";

pub(super) struct Modules {
    installed: TempDir,
    folder: PathBuf,
    manifests: Vec<Option<Vec<u8>>>,
}

/// In the words of its interpreter.
#[derive(Debug, PartialEq, Eq)]
struct Platform {
    version: String,
    processor: String,
    libc: String,
}

impl Modules {
    pub(super) async fn install(
        deployment: &Deployment<'_>,
        is_service: bool,
        output: &mut Output<'_>,
    ) -> Result<Self, CommandError> {
        let folder = Path::new(&deployment.args.file);
        let is_python = folder.join(if is_service { REQUIREMENTS } else { "__main__.py" }).exists();
        let (manifest, kind, probe) =
            if is_python { (REQUIREMENTS, "python", PYTHON_PROBE) } else { (PACKAGE, "nodejs", NODEJS_PROBE) };
        if !folder.join(manifest).is_file() {
            return Err(CommandError::Usage(format!(
                "--install needs a folder with {}{REQUIREMENTS}, or with {PACKAGE}, and `{}` is none",
                if is_service { "" } else { "__main__.py and " },
                folder.display()
            )));
        }
        let mut change = deployment.settings.clone();
        change.exec = Some(json!({"kind": kind, "code": probe, "binary": false}));
        let Failure { error, .. } = deployment.send(&change).await?.parse()?;
        let platform = Platform::of(&error)
            .ok_or_else(|| CommandError::Input(format!("the nodes' platform is not known: {error}")))?;
        output.remark(&format!("installing {manifest} for {kind} {} on {}", platform.version, platform.processor));
        let failed =
            |error| CommandError::Input(format!("{manifest} was not installed, and nothing was changed: {error}"));
        let modules = Self {
            installed: TempDir::new().map_err(failed)?,
            folder: folder.to_owned(),
            manifests: manifests(folder),
        };
        if is_python { modules.pip(&platform).await } else { modules.npm(&platform).await }.map_err(failed)?;
        Ok(modules)
    }

    pub(super) fn path(&self) -> &Path {
        self.installed.path()
    }

    /// Any save may have changed the files to which a manifest refers.
    pub(super) fn are_outdated(&self) -> bool {
        let names_file = |line: &str| line.contains("file:") || line.starts_with(['-', '.', '/']);
        manifests(&self.folder) != self.manifests
            || self.manifests.iter().flatten().any(|text| String::from_utf8_lossy(text).lines().any(names_file))
    }

    async fn pip(&self, platform: &Platform) -> io::Result<()> {
        let mut pip = Command::new("python3");
        pip.args([
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-compile",
            "--disable-pip-version-check",
            "-r",
            REQUIREMENTS,
        ]);
        pip.arg("--target").arg(self.path()).current_dir(&self.folder).env("PIP_ROOT_USER_ACTION", "ignore");
        // Source packages can be built only for this machine.
        if !platform.is_that_of(Command::new("python3").args(["-I", "-c", PYTHON_PROBE])).await {
            pip.args(["--only-binary=:all:", "--implementation=cp", "--python-version", &platform.version]);
            pip.args(platform.wheel_tags().iter().map(|tag| format!("--platform={tag}_{}", platform.processor)));
        }
        run(&mut pip, "`python3 -m pip`").await
    }

    /// npm installs beside its manifest, so it gets a copy of the folder.
    async fn npm(&self, platform: &Platform) -> io::Result<()> {
        let copy = TempDir::new()?;
        // The folder's name may end up in the installed files.
        let project = copy.path().join("action");
        for name in
            folder::files(&self.folder).map_err(io::Error::other)?.iter().filter(|name| !name.starts_with(NODE_MODULES))
        {
            fs::create_dir_all(project.join(name).with_file_name(""))?;
            fs::copy(self.folder.join(name), project.join(name))?;
        }
        let mut npm = Command::new("npm");
        npm.arg(if LOCKS.iter().any(|lock| project.join(lock).exists()) { "ci" } else { "install" });
        npm.args(["--omit=dev", "--install-links", "--no-audit", "--no-fund", "--no-update-notifier"])
            .current_dir(&project);
        if !platform.is_that_of(Command::new("node").args(["-e", NODEJS_PROBE])).await {
            let Platform { version, processor, libc } = platform;
            npm.args([format!("--cpu={processor}"), format!("--libc={libc}")]);
            // node-gyp and the loaders of prebuilt addons read these.
            npm.envs([
                ("npm_config_target", version),
                ("npm_config_arch", processor),
                ("npm_config_target_arch", processor),
            ]);
        }
        run(&mut npm, "npm").await?;
        fs::create_dir_all(project.join(NODE_MODULES))?;
        fs::rename(project.join(NODE_MODULES), self.path().join(NODE_MODULES))
    }
}

impl Platform {
    fn of(error: &str) -> Option<Self> {
        let mut parts = error.split_once("|probe|")?.1.split('|').map(str::to_owned);
        Some(Self { version: parts.next()?, processor: parts.next()?, libc: parts.next()? })
    }

    async fn is_that_of(&self, probe: &mut Command) -> bool {
        let said = timeout(PATIENCE, probe.kill_on_drop(true).output()).await.ok().and_then(Result::ok);
        said.and_then(|said| Self::of(&String::from_utf8_lossy(&said.stderr))).as_ref() == Some(self)
    }

    /// pip does not infer the tags of older C libraries from a newer one.
    fn wheel_tags(&self) -> Vec<String> {
        let Some(newest) =
            self.libc.strip_prefix("glibc-2.").and_then(|minor| minor.split('.').next()?.parse::<u8>().ok())
        else {
            return vec!["musllinux_1_2".to_owned(), "musllinux_1_1".to_owned()];
        };
        (5..=newest).rev().map(|minor| format!("manylinux_2_{minor}")).chain(["manylinux2014".to_owned()]).collect()
    }
}

fn manifests(folder: &Path) -> Vec<Option<Vec<u8>>> {
    [REQUIREMENTS, PACKAGE].iter().chain(&LOCKS).map(|name| fs::read(folder.join(name)).ok()).collect()
}

async fn run(command: &mut Command, name: &str) -> io::Result<()> {
    let status =
        timeout(PATIENCE, command.stdin(Stdio::null()).stdout(io::stderr()).kill_on_drop(true).status()).await?;
    match status.map_err(|error| io::Error::other(format!("{name} can't be run ({error}): install it")))? {
        status if status.success() => Ok(()),
        status => Err(io::Error::other(format!("{name} ended with {status}: see its lines above"))),
    }
}
