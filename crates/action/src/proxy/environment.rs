//! What a program needs at its start to run as it would by itself.
//!
//! An action's variables arrive with `/init`, and go only to processes that the proxy starts. So `LD_PRELOAD` and its
//! like never reach one outside the container's confinement.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// How the variables begin that the loader, libc, an interpreter or a library in it reads before any code of an action.
#[rustfmt::skip]
const READ_AT_START: &[&str] = &[
    "LD_", "GLIBC", "MALLOC_", "MUSL_",
    "TZ", "LANG", "LC_", "LOCPATH", "NLSPATH", "GCONV_PATH", "RES_OPTIONS", "LOCALDOMAIN", "HOME",
    "PYTHON", "_PYTHON", "MIMALLOC_", "SETUPTOOLS_", "COVERAGE_",
    "NODE_", "UV_", "V8_", "ICU_", "CARES_", "OPENSSL_", "SSL_CERT_", "FORCE_COLOR", "NO_COLOR",
];
/// Many actions have these, and only their modules read them.
const READ_LATER: [&str; 3] = ["NODE_ENV", "LANGCHAIN_", "LANGSMITH_"];
/// Linux starts no program with a longer variable, or with more than a quarter of the stack's size in all.
const MAX_VARIABLE_BYTES: usize = 128 * 1024;
const MAX_TOTAL_BYTES: usize = 1024 * 1024;
/// The `=`, the NUL and the pointer.
const VARIABLE_OVERHEAD_BYTES: usize = 10;
const MAX_PATH_FILE_BYTES: u64 = 1 << 20;

pub(super) type Variables = BTreeMap<String, String>;

pub(super) fn is_read_at_start(name: &str) -> bool {
    let begins = |start: &&str| name.starts_with(start);
    READ_AT_START.iter().any(begins) && !READ_LATER.iter().any(begins)
}

/// The variables with which a program can be started, the shortest first. Its own `/init` brings it all of them.
pub(super) fn passable(all: &Variables) -> impl Iterator<Item = (&String, &String)> {
    let bytes = |(name, value): &(&String, &String)| name.len() + value.len() + VARIABLE_OVERHEAD_BYTES;
    // Those of the contract are the agent's to set, and some change with each call.
    let is_ours = |name: &str| name.starts_with("__EMBERMESH_") || name.starts_with("__OW_");
    let mut passed: Vec<_> = all.iter().filter(|(name, value)| !is_ours(name) && !value.contains('\0')).collect();
    passed.sort_by_key(bytes);
    let mut total = 0;
    passed.into_iter().take_while(move |variable| {
        total += bytes(variable);
        bytes(variable) <= MAX_VARIABLE_BYTES && total <= MAX_TOTAL_BYTES
    })
}

/// The action's value of a search path, followed by the container's, on which the interpreter may depend.
pub(super) fn before_own(name: &str, of_action: &Variables) -> Option<OsString> {
    let mut joined = OsString::from(of_action.get(name)?);
    joined.extend([":".into(), env::var_os(name)?]);
    Some(joined)
}

/// The files in `folder` that extend Python's path, in Python's order. PyTorch's weights have the same ending.
pub(super) fn path_files(folder: &Path) -> Vec<PathBuf> {
    let is_named_so = |name: &str| name.ends_with(".pth") && !name.starts_with('.') && !name.contains(':');
    let is_text = |file: &PathBuf| {
        file.metadata().is_ok_and(|file| file.is_file() && file.len() <= MAX_PATH_FILE_BYTES)
            && fs::read_to_string(file).is_ok_and(|text| !text.contains('\0'))
    };
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_named_so));
    let mut files: Vec<_> = named.map(|entry| entry.path()).filter(is_text).collect();
    files.sort();
    files
}
