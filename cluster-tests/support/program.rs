//! Copies the binary for users who may not read the build folder.

use std::path::Path;
use std::process::Command;

/// Uses `cp`. Children of other tests would briefly inherit a file that this process writes, and a file that is open
/// for writing can't be executed.
pub(crate) fn copy_to(place: &Path) {
    let copied = Command::new("cp").arg(env!("CARGO_BIN_EXE_embermesh")).arg(place).status().unwrap();
    assert!(copied.success());
}
