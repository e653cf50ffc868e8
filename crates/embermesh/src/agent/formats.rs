//! Lends the engines the proxy's knowledge of archives. Neither crate depends on the other.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use embermesh_action::proxy::{self, Runtime, UnpackError};
use embermesh_engine::archives::{ArchiveError, Packed, Unpack};
use embermesh_types::action::Kind;

#[derive(Debug)]
pub(super) struct Formats;

impl Unpack for Formats {
    fn archive(&self, action: &Packed, code: File, folder: &Path) -> Result<PathBuf, String> {
        proxy::unpack_code(runtime(action), &action.main, code, folder)
    }

    fn layer(&self, layer: &mut dyn Read, bytes: u64, folder: &Path) -> Result<(), ArchiveError> {
        proxy::unpack_layer(layer, bytes, folder).map_err(|error| match error {
            UnpackError::Write(error) => ArchiveError::Disk(error),
            other => ArchiveError::Invalid(other.to_string()),
        })
    }

    fn top(&self, action: &Packed, folder: &Path) -> Result<PathBuf, String> {
        proxy::find_top(runtime(action), &action.main, folder)
    }
}

fn runtime(action: &Packed) -> Runtime {
    match action.kind {
        Kind::Python => Runtime::Python,
        Kind::Service => Runtime::Service,
        _ => Runtime::NodeJs,
    }
}
