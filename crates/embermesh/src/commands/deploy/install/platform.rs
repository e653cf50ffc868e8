//! Only a container knows its platform, since images and labels decide it. So a short script is deployed with the action's
//! settings. It fails its trial on purpose, with the platform as its error.

use std::fmt;
use std::path::Path;

use serde_json::json;
use tokio::process::Command;
use tokio::time::timeout;

use super::{Installer, PATIENCE};
use crate::commands::CommandError;
use crate::commands::deploy::{Deployment, Failure};

const PYTHON_SCRIPT: &str = "import platform as p, sys
raise RuntimeError('|'.join(['', 'probe', '%d.%d.%d' % sys.version_info[:3], p.machine(), '-'.join(p.libc_ver()), '']))";
const NODEJS_SCRIPT: &str = "const libc = process.report.getReport().header.glibcVersionRuntime ? 'glibc' : 'musl';
throw new Error(['', 'probe', process.versions.node, process.arch, libc, ''].join('|'));";

/// In the words of its interpreter.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::commands::deploy) struct Platform {
    pub(in crate::commands::deploy) installer: Installer,
    pub(super) version: String,
    pub(super) processor: String,
    pub(super) libc: String,
}

impl Platform {
    pub(in crate::commands::deploy) async fn of_nodes(
        installer: Installer,
        deployment: &Deployment<'_>,
    ) -> Result<Self, CommandError> {
        let (kind, script) =
            if installer == Installer::Pip { ("python", PYTHON_SCRIPT) } else { ("nodejs", NODEJS_SCRIPT) };
        let mut change = deployment.settings.clone();
        change.exec = Some(json!({"kind": kind, "code": script, "binary": false}));
        let Failure { error, .. } = deployment.send(&change, std::time::Duration::ZERO).await?.parse()?;
        Self::parse(installer, &error)
            .ok_or_else(|| CommandError::Input(format!("the nodes' platform is not known: {error}")))
    }

    pub(super) async fn is_that_of(&self, interpreter: &Path) -> bool {
        let args = match self.installer {
            Installer::Pip => ["-Ic", PYTHON_SCRIPT],
            Installer::Npm => ["-e", NODEJS_SCRIPT],
        };
        let said = timeout(PATIENCE, Command::new(interpreter).args(args).kill_on_drop(true).output()).await;
        let Ok(Ok(said)) = said else { return false };
        Self::parse(self.installer, &String::from_utf8_lossy(&said.stderr)).is_some_and(|own| {
            own.series() == self.series() && own.processor == self.processor && own.libc == self.libc
        })
    }

    /// The version without its last number, as in `3.11`.
    pub(super) fn series(&self) -> &str {
        self.version.rsplit_once('.').map_or(&self.version, |(series, _)| series)
    }

    /// The nearest of the names that uv knows.
    pub(super) fn uv_name(&self) -> String {
        let system = match self.glibc_minor() {
            None => "unknown-linux-musl".to_owned(),
            Some(..28) => "manylinux_2_17".to_owned(),
            Some(28..31) => "manylinux_2_28".to_owned(),
            Some(minor) => format!("manylinux_2_{}", minor.min(40)),
        };
        format!("{}-{system}", self.processor)
    }

    /// pip does not infer the tags of older C libraries from a newer one.
    pub(super) fn wheel_tags(&self) -> Vec<String> {
        let Some(newest) = self.glibc_minor() else {
            return vec!["musllinux_1_2".to_owned(), "musllinux_1_1".to_owned()];
        };
        (5..=newest).rev().map(|minor| format!("manylinux_2_{minor}")).chain(["manylinux2014".to_owned()]).collect()
    }

    fn glibc_minor(&self) -> Option<u8> {
        self.libc.strip_prefix("glibc-2.")?.split('.').next()?.parse().ok()
    }

    fn parse(installer: Installer, error: &str) -> Option<Self> {
        let mut parts = error.split_once("|probe|")?.1.split('|').map(str::to_owned);
        Some(Self { installer, version: parts.next()?, processor: parts.next()?, libc: parts.next()? })
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let interpreter = if self.installer == Installer::Pip { "Python" } else { "Node.js" };
        write!(f, "{interpreter} {} on {}", self.version, self.processor)
    }
}
