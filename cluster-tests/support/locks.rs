//! Locks that hold between the threads of `cargo test`, and between the processes of cargo-nextest.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::sync::{LazyLock, Mutex};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

/// Waits until no other test has the thing of this name. The turn ends when the file is dropped.
pub(crate) fn take_turn(name: &str) -> File {
    let file = lock_file(name);
    file.lock().unwrap();
    file
}

/// Keeps a port for the calling test until its process ends. Returns false if another test has it.
pub(super) fn reserve_port(port: u16) -> bool {
    static FILE: LazyLock<File> = LazyLock::new(|| lock_file("ports"));
    static OF_THIS_PROCESS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    // Each port is one byte of the file.
    let byte = libc::flock {
        l_type: libc::F_WRLCK as _,
        l_whence: libc::SEEK_SET as _,
        l_start: port.into(),
        l_len: 1,
        l_pid: 0,
    };
    fcntl(&*FILE, FcntlArg::F_SETLK(&byte)).is_ok() && OF_THIS_PROCESS.lock().unwrap().insert(port)
}

fn lock_file(name: &str) -> File {
    File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.lock"))).unwrap()
}
