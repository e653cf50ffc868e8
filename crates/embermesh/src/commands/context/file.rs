//! The file of a user's contexts, which only that user can read.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use embermesh_types::text;
use serde::{Deserialize, Serialize};

use crate::commands::CommandError;
use crate::commands::secret_file::SecretFile;

const LOCK_PATIENCE: Duration = Duration::from_secs(2);

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Contexts {
    pub(crate) current: Option<String>,
    pub(crate) contexts: BTreeMap<String, Context>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Context {
    /// As for `--api`.
    pub(crate) api: String,
    pub(crate) auth: Option<String>,
    pub(crate) ca: Option<String>,
    /// The addresses that the mesh has named.
    pub(crate) learned: Vec<String>,
}

pub(crate) fn standard_path() -> Option<PathBuf> {
    let configured = env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|folder| folder.is_absolute());
    Some(
        configured
            .or_else(|| Some(embermesh_host::names::home_dir()?.join(".config")))?
            .join("embermesh/contexts.toml"),
    )
}

impl Context {
    /// The part of the key that is no secret.
    pub(crate) fn key_id(&self) -> Option<&str> {
        self.auth.as_deref()?.split_once(':').map(|(id, _secret)| id)
    }
}

impl Contexts {
    pub(crate) fn load(path: &Path) -> Result<Self, CommandError> {
        // A service's user may have inherited a home that it can't enter.
        if !path.exists() {
            return Ok(Self::default());
        }
        let text = text::read(path).map_err(failed(path))?;
        // The parser's error quotes the line, which may have a key.
        toml::from_str(&text).map_err(|error| {
            let line =
                text.bytes().take(error.span().unwrap_or_default().start).filter(|byte| *byte == b'\n').count() + 1;
            CommandError::Input(format!(
                "line {line} of {} can't be understood: mend it, or remove the file",
                path.display()
            ))
        })
    }

    /// Other commands that change the file take turns with this one.
    pub(crate) fn change<T>(
        path: &Path,
        change: impl FnOnce(&mut Self) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let _turn = lock(&path.with_file_name("")).map_err(failed(path))?;
        let mut contexts = Self::load(path)?;
        let outcome = change(&mut contexts)?;
        let write = |text: String| {
            SecretFile::prepare(&path.canonicalize().unwrap_or_else(|_| path.to_owned()))?.write(text.as_bytes())
        };
        toml::to_string(&contexts).map_err(io::Error::other).and_then(write).map_err(failed(path))?;
        Ok(outcome)
    }

    pub(crate) fn named(&mut self, name: &str) -> Result<&mut Context, CommandError> {
        let unknown = || CommandError::Usage(format!("there is no context `{name}`: see `embermesh context list`"));
        self.contexts.get_mut(name).ok_or_else(unknown)
    }
}

fn lock(folder: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let (file, began) = (File::create(folder.join("contexts.lock"))?, Instant::now());
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if began.elapsed() < LOCK_PATIENCE => thread::sleep(LOCK_PATIENCE / 200),
            locked => return Ok(locked.map(|()| file)?),
        }
    }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> CommandError {
    move |error| CommandError::Input(format!("{} can't be used: {error}", path.display()))
}
