//! `deploy --install`: runs the user's pip, uv or npm for the platform of the nodes, into the user's cache. The modules are
//! used again until a file changes that decided them.

mod inputs;
mod local;
mod lock;
mod npm;
mod packages;
mod pip;
mod platform;
mod poetry;
mod pyproject;
mod python;
mod registries;
mod requirements;
mod unmet;
mod uv;
mod virtualenv;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs, io};

use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::time::timeout;

use self::inputs::Inputs;
use self::local::LocalPackage;
pub(super) use self::platform::Platform;
use crate::commands::cache::Slot;
use crate::commands::cli::deploy::DeployArgs;
use crate::commands::folder::{Listing, NODE_MODULES, Patterns};
use crate::commands::output::Output;

const PATIENCE: Duration = Duration::from_mins(30);
/// Raise it when the same project would get other modules, so that those in the cache are not used.
const RULES: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Installer {
    Pip,
    Npm,
}

/// What the command line decides about an installation.
#[derive(Debug)]
pub(super) struct Terms {
    layout: Layout,
    /// Those that `--exclude` names exactly.
    unwanted_locks: Vec<&'static str>,
}

/// Where Python's modules lie.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    /// Beside the code, for a function.
    Flat,
    /// For a service, whose programs may look for their scripts and data files.
    Virtualenv,
}

/// One run of an installer.
struct Job<'a> {
    project: PathBuf,
    excluded: &'a Patterns,
    platform: &'a Platform,
    terms: &'a Terms,
    /// Where the modules go. It does not exist yet.
    target: PathBuf,
    /// An empty folder, which is removed afterwards.
    scratch: PathBuf,
    record: Record,
}

#[derive(Default, Serialize, Deserialize)]
struct Record {
    inputs: Inputs,
    packages: Vec<LocalPackage>,
    /// Then an edited package is not rebuilt by itself: uv is quick, and there may be no pip.
    is_by_uv: bool,
    /// What the installer did not follow. Each deployment repeats it.
    warnings: Vec<String>,
    /// The entries and their bytes, which show whether somebody has cleaned a part of the cache.
    size: (usize, u64),
}

impl Installer {
    /// `hint` is the function's kind or the service's command, if that is known.
    pub(super) fn of(folder: &Path, hint: Option<&str>, is_service: bool) -> Option<Self> {
        let has = |name: &&str| folder.join(name).is_file();
        let starts = |words: &[&str]| hint.is_some_and(|hint| words.iter().any(|word| hint.starts_with(word)));
        let is_python = starts(&["python"]) || !is_service && ["__main__.py", "main__.py"].iter().any(has);
        match (python::MANIFESTS.iter().any(has), has(&npm::PACKAGE)) {
            (_, true) if starts(&["node", "npm", "npx"]) => Some(Self::Npm),
            (true, has_package) if is_python || is_service || !has_package => Some(Self::Pip),
            (_, true) if !is_python => Some(Self::Npm),
            _ => None,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Pip => "pip",
            Self::Npm => "npm",
        }
    }

    /// Whether the folder asks for modules, and holds none.
    pub(super) fn is_missed(self, folder: &Path, own: &Listing) -> bool {
        let asks = match self {
            Self::Pip => python::has_dependencies(folder),
            Self::Npm => npm::has_dependencies(folder),
        };
        asks && !own.entries.iter().any(|entry| entry.is_module() || entry.name.ends_with(".dist-info"))
    }

    /// Adds the modules to the folder's own entries, and tells the user what is packed.
    pub(super) fn join(self, args: &DeployArgs, own: &mut Listing, mut modules: Listing, output: &mut Output<'_>) {
        own.entries.retain(|entry| !Path::new(&*entry.name).starts_with(NODE_MODULES));
        if modules.entries.iter().any(|entry| entry.name.starts_with("virtualenv/lib/python")) {
            own.entries.retain(|entry| !Path::new(&*entry.name).starts_with(virtualenv::FOLDER));
        }
        own.leave_out_secrets_of(&mut modules, Path::new(&args.file));
        own.remarks(&args.file, args.list).iter().for_each(|remark| output.remark(remark));
        match self {
            Self::Pip => python::settle_clashes(own, &mut modules, output),
            Self::Npm => npm::settle_clashes(own, &mut modules),
        }
        own.entries.append(&mut modules.entries);
    }

    /// The modules from the cache, or else newly installed ones.
    pub(super) async fn modules(
        self,
        own: &Listing,
        platform: &Platform,
        terms: &Terms,
        anew: bool,
        output: &mut Output<'_>,
    ) -> io::Result<Listing> {
        let project = own.folder().to_owned();
        let key = (RULES, self, &project, platform, terms, self.variables());
        let slot = Arc::new(Slot::take(&format!("{key:?}"))?);
        let (target, scratch) = (slot.folder().join("modules"), slot.folder().join("scratch"));
        let size = |modules: &Listing| (modules.entries.len(), modules.bytes());
        let mut job =
            Job { project, excluded: &own.excluded, platform, terms, target, scratch, record: Record::default() };
        let mut is_installed = false;
        if let Some(record) = slot.record::<Record>().filter(|record| !anew && record.inputs.are_unchanged())
            && let Ok(modules) = Listing::of_modules(&job.target, slot.clone())
            && size(&modules) == record.size
        {
            if record.packages.iter().all(|package| package.sources.are_unchanged()) {
                output.remark("note: the modules are those installed before; --reinstall renews them");
                record.warn(output);
                return Ok(modules);
            }
            job.record = record;
            slot.drop_record()?;
            is_installed = !job.record.is_by_uv && Box::pin(pip::rebuild_edited(&mut job, output)).await?;
        }
        let ended = if is_installed { Ok(()) } else { self.install(&mut job, &slot, output).await };
        job.record.warn(output);
        ended?;
        if self == Self::Pip && terms.layout == Layout::Virtualenv {
            virtualenv::arrange(&job.target, &job.packages())?;
        }
        let modules = Listing::of_modules(&job.target, slot.clone())?;
        slot.keep(&Record { size: size(&modules), ..job.record });
        Ok(modules)
    }

    async fn install(self, job: &mut Job<'_>, slot: &Slot, output: &mut Output<'_>) -> io::Result<()> {
        output.remark(&format!("installing the modules for {}", job.platform));
        slot.clear()?;
        job.record = Record::default();
        fs::create_dir_all(&job.scratch)?;
        let ended = match self {
            Self::Pip => Box::pin(python::install(job)).await,
            Self::Npm => Box::pin(npm::install(job)).await,
        };
        ended.and(fs::remove_dir_all(&job.scratch))
    }

    /// The installer's settings in the environment.
    fn variables(self) -> Vec<String> {
        let prefix = if self == Self::Pip { "pip_" } else { "npm_config_" };
        let all =
            env::vars_os().map(|(name, value)| format!("{}={}", name.to_ascii_lowercase().display(), value.display()));
        let mut own = Vec::from_iter(all.filter(|variable| variable.starts_with(prefix)));
        own.sort();
        own
    }
}

impl Terms {
    pub(super) fn new(is_service: bool, exclude: &[String]) -> Self {
        let locks = lock::FILES.iter().map(|(name, _)| *name).chain(npm::OTHER_LOCKS);
        Self {
            layout: if is_service { Layout::Virtualenv } else { Layout::Flat },
            unwanted_locks: locks.filter(|name| exclude.iter().any(|pattern| pattern == name)).collect(),
        }
    }
}

impl Job<'_> {
    /// The folder of Python's packages.
    fn packages(&self) -> PathBuf {
        match self.terms.layout {
            Layout::Flat => self.target.clone(),
            Layout::Virtualenv => {
                self.target.join(format!("{}/lib/python{}/site-packages", virtualenv::FOLDER, self.platform.series()))
            }
        }
    }
}

impl Record {
    /// Notes the folder or the archive of a local package.
    fn note_package(&mut self, path: &Path) {
        if path.is_dir() {
            self.packages.push(LocalPackage::of(path));
        } else {
            self.inputs.note_path(path, &[]);
        }
    }

    fn warn(&self, output: &mut Output<'_>) {
        self.warnings.iter().for_each(|warning| output.remark(&format!("warning: {warning}")));
    }
}

async fn run(command: &mut Command, name: &str, stdout: impl Into<Stdio>) -> io::Result<()> {
    let status = timeout(PATIENCE, command.stdin(Stdio::null()).stdout(stdout).kill_on_drop(true).status()).await?;
    match status.map_err(|error| io::Error::other(format!("{name} can't be run ({error}): install it")))? {
        status if status.success() => Ok(()),
        status => Err(io::Error::other(format!("{name} ended with {status}: see its lines above"))),
    }
}
