//! What an installation depends on. Each input is noted before the installer reads it, so a save in between is not missed.

use std::env;
use std::fs::File;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::commands::folder::{Entry, Form, Listing, Patterns};

/// Each input with its state, which is `None` if it is absent.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Inputs(Vec<(Input, Option<String>)>);

#[derive(Serialize, Deserialize)]
pub(super) enum Input {
    File(PathBuf),
    /// A folder, without what these patterns match.
    Folder(PathBuf, Vec<String>),
    /// The names that a pattern matches.
    Matches(String),
    Program(String),
    Variable(String),
}

impl Inputs {
    /// Returns whether it is there.
    pub(super) fn note(&mut self, input: Input) -> bool {
        let state = input.state();
        let is_there = state.is_some();
        self.0.push((input, state));
        is_there
    }

    pub(super) fn note_path(&mut self, path: &Path, without: &[&str]) -> bool {
        self.note(match path.is_dir() {
            true => Input::Folder(path.to_owned(), without.iter().map(ToString::to_string).collect()),
            false => Input::File(path.to_owned()),
        })
    }

    pub(super) fn are_unchanged(&self) -> bool {
        // Nothing is known about a folder that can't be listed.
        self.0
            .iter()
            .all(|(input, state)| input.state() == *state && !matches!((input, state), (Input::Folder(..), None)))
    }
}

impl Input {
    fn state(&self) -> Option<String> {
        Some(match self {
            Self::File(path) => {
                blake3::Hasher::new().update_reader(File::open(path).ok()?).ok()?.finalize().to_string()
            }
            Self::Folder(path, without) => {
                let listing =
                    Listing::without(path, Patterns::standard().and(without.iter().map(String::as_str)), true).ok()?;
                Entry::fingerprint(listing.entries.iter().filter(|entry| entry.form != Form::Folder)).to_string()
            }
            Self::Matches(pattern) => format!("{:?}", Vec::from_iter(glob::glob(pattern).ok()?.flatten())),
            Self::Program(name) => {
                env::split_paths(&env::var_os("PATH")?).any(|folder| folder.join(name).is_file()).then(String::new)?
            }
            Self::Variable(name) => blake3::hash(env::var_os(name)?.as_encoded_bytes()).to_string(),
        })
    }
}
