//! `swap on` and `swap off`: an encrypted swap with compression for this host, and what is said of the swap that it has.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, bail, ensure};
use embermesh_engine::HostSwap;
use embermesh_host::data_dir::{is_unused, write_durably, write_if_changed};
use embermesh_host::local_nodes;
use embermesh_node::config::{ByteSize, EngineSection, host};
use nix::fcntl::posix_fallocate;
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, FsType, statfs};
use nix::sys::statvfs::statvfs;
use rustix::fs::{IFlags, ioctl_setflags};

use crate::agent::launch::systemd::{self, systemctl};
use crate::commands::cli::SwapCommand;
use crate::commands::output::{human_bytes, with_causes};

const SCRIPT_TEXT: &str = include_str!("../../../../deploy/systemd/embermesh-swap.sh");
const UNIT_TEXT: &str = include_str!("../../../../deploy/systemd/embermesh-swap.service");
const HOOK_TEXT: &str = include_str!("../../../../deploy/systemd/embermesh-swap-hook.sh");
/// The script and the unit name these too.
const FILE: &str = "/var/embermesh.swap";
const DEVICE: &str = "/dev/mapper/embermesh-swap";
const SCRIPT: &str = "/etc/embermesh-swap.sh";
const UNIT: &str = "embermesh-swap.service";
const UNIT_FILE: &str = "/etc/systemd/system/embermesh-swap.service";
const HOOKS: &str = "/etc/initramfs-tools/hooks";
const HOOK: &str = "/etc/initramfs-tools/hooks/embermesh-swap";
/// On btrfs, `FILE` is a link into this subvolume. Snapshots of `/var` leave that out, and so don't make its blocks shared.
const SUBVOLUME: &str = "/var/embermesh.swap.d";
const FILE_IN_SUBVOLUME: &str = "/var/embermesh.swap.d/swap";
const ZFS_MAGIC: FsType = FsType(0x2fc1_2fc1);
/// A data folder gets this file at its first use. One without it is from a release that used no swap unasked, and its node
/// goes on so: a change could write memory to a disk in the clear, and would restart all containers.
const SWAP_MARK: &str = "swapping-mesh";

/// The default size is so many times the memory, and at most the free disk divided by `DISK_DIVISOR`. In a swap that is over
/// half full, a page that returns loses its place, and has to be written again.
const MEMORY_TIMES: u64 = 8;
const DISK_DIVISOR: u64 = 4;
const LEAST_BYTES: u64 = 64 << 20;

pub(crate) const NO_SWAP: &str = "this host has no swap, so a full node removes idle containers";
pub(crate) const SET_UP: &str = "`embermesh swap on`, as root, sets up an encrypted swap with compression";

pub(crate) fn run(command: &SwapCommand) -> ExitCode {
    let done = match command {
        _ if !nix::unistd::geteuid().is_root() => Err(anyhow::anyhow!("only root can change the swap: use sudo")),
        SwapCommand::On { size } => turn_on(*size),
        SwapCommand::Off => turn_off(),
    };
    match done {
        Ok(notice) => {
            writeln!(io::stdout(), "{notice}").ok();
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {}", with_causes(&error));
            ExitCode::FAILURE
        }
    }
}

/// Comes before a data folder's first epoch.
pub(crate) fn mark_if_new(data_dir: &Path) -> io::Result<()> {
    if !is_unused(data_dir) {
        return Ok(());
    }
    write_durably(&data_dir.join(SWAP_MARK), b"Here engine.swap defaults to all of the host's swap.\n")
}

/// Says why, if the node of that folder leaves the host's swap alone.
pub(crate) fn why_unused(settings: &EngineSection, data_dir: &Path) -> Option<String> {
    if settings.swap.is_some() || HostSwap::read().total_mb == 0 {
        return None;
    }
    let why = if HostSwap::is_less_protected_than(data_dir) {
        format!("the data folder is encrypted and {} is not. Turn that off, or set", HostSwap::unencrypted().join(", "))
    } else if Path::new(DEVICE).exists() || is_unused(data_dir) || data_dir.join(SWAP_MARK).exists() {
        return None;
    } else {
        "this node used none before its upgrade. Set".to_owned()
    };
    Some(format!("containers use no swap, since {why} engine.swap to use it. {SET_UP}"))
}

fn is_set_up() -> bool {
    Path::new(SCRIPT).exists()
}

/// What to say of a swap that containers use, if it may keep their secrets.
pub(crate) fn exposure() -> Option<String> {
    let plain = HostSwap::unencrypted().join(", ");
    (!plain.is_empty()).then(|| {
        format!("containers' memory, with its secrets, may be written to a swap that is not encrypted: {plain}")
    })
}

pub(crate) fn mend_of_exposure() -> String {
    format!("turn that off, or set engine.swap = \"0\". {SET_UP}")
}

fn turn_on(size: Option<ByteSize>) -> anyhow::Result<String> {
    let is_new = !is_set_up();
    if is_new {
        create_file(size)?;
    }
    let bytes = fs::metadata(FILE).with_context(|| format!("{FILE} is lost: run `embermesh swap off` first"))?.len();
    ensure!(
        size.is_none_or(|size| size.as_mb() == bytes >> 20),
        "the swap has {} already: to resize it, run `embermesh swap off` first",
        human_bytes(bytes)
    );
    if let Err(error) = start() {
        if is_new {
            remove().ok();
        }
        return Err(error.context("the swap can't be turned on. It needs cryptsetup, and a kernel with dm-crypt"));
    }
    if let Some(exposure) = exposure() {
        eprintln!("warning: once the new swap is full, {exposure}. Turn that off");
    }
    let mut notice = format!("{FILE} is an encrypted swap of {}.", human_bytes(bytes));
    if !Path::new("/sys/module/zswap").exists() {
        notice += " This kernel has no zswap, so nothing is compressed.";
    }
    notice += &match systemd::unavailable() {
        None => " It is turned on at each boot.".to_owned(),
        Some(why) => format!("\nIt will NOT outlast a reboot, because {why}. Have this run at boot: sh {SCRIPT} start"),
    };
    Ok(notice
        + "\nA node uses it from its next start on, unless its engine.swap is 0. `embermesh swap off` undoes this.")
}

fn turn_off() -> anyhow::Result<String> {
    if !is_set_up() {
        return Ok("This host has no swap from `embermesh swap on`.".to_owned());
    }
    if let Some(node) = local_nodes::running().first() {
        bail!("stop node {} first, or the kernel may kill the containers that it has in swap", node.node_id);
    }
    remove()?;
    Ok(format!("The swap is off, {FILE} is deleted, and the kernel's settings are as before."))
}

fn create_file(size: Option<ByteSize>) -> anyhow::Result<()> {
    let file_system = statfs("/var").context("/var can't be measured")?.filesystem_type();
    ensure!(
        file_system != ZFS_MAGIC,
        "/var is on ZFS, where a swap can hang the host once its memory is full: set up an encrypted swap on a partition, \
         with the options `swap,plain` and the key /dev/urandom in /etc/crypttab"
    );
    let disk = statvfs("/var").context("/var can't be measured")?;
    let free_bytes = disk.blocks_available() * disk.fragment_size();
    let usual_bytes = (MEMORY_TIMES * host::physical_memory_bytes()).min(free_bytes / DISK_DIVISOR);
    let bytes = size.map_or(usual_bytes, ByteSize::bytes) >> 20 << 20;
    ensure!(
        (LEAST_BYTES..free_bytes).contains(&bytes),
        "a swap of {} can't be made: give a --size between {} and the {} that are free in /var",
        human_bytes(bytes),
        human_bytes(LEAST_BYTES),
        human_bytes(free_bytes)
    );
    for path in [FILE, SUBVOLUME] {
        ensure!(
            fs::symlink_metadata(path).is_err(),
            "{path} exists: if it is an earlier swap, turn that off, take it out of /etc/fstab and /etc/crypttab, and delete it"
        );
    }
    let is_on_btrfs = file_system == BTRFS_SUPER_MAGIC;
    allocate(bytes, is_on_btrfs).inspect_err(|_| _ = delete_file()).with_context(|| format!("{FILE} can't be made"))
}

fn allocate(bytes: u64, is_on_btrfs: bool) -> anyhow::Result<()> {
    if is_on_btrfs {
        run_program("btrfs", &["subvolume", "create", SUBVOLUME])?;
        // With copy-on-write, each page that is written again needs new room, which a full disk lacks.
        let folder = File::open(SUBVOLUME)?;
        ioctl_setflags(&folder, IFlags::NOCOW)?;
        symlink(FILE_IN_SUBVOLUME, FILE)?;
    }
    let path = if is_on_btrfs { FILE_IN_SUBVOLUME } else { FILE };
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    Ok(posix_fallocate(&file, 0, i64::try_from(bytes)?)?)
}

fn delete_file() -> anyhow::Result<()> {
    delete(FILE_IN_SUBVOLUME, fs::remove_file)?;
    delete(SUBVOLUME, fs::remove_dir)?;
    delete(FILE, fs::remove_file)
}

fn delete(path: &'static str, remove: fn(&'static str) -> io::Result<()>) -> anyhow::Result<()> {
    match remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        deleted => deleted.with_context(|| format!("{path} can't be deleted")),
    }
}

fn start() -> anyhow::Result<()> {
    write_if_changed(SCRIPT.as_ref(), SCRIPT_TEXT.as_bytes()).with_context(|| format!("{SCRIPT} can't be written"))?;
    if Path::new(HOOKS).exists() {
        write_if_changed(HOOK.as_ref(), HOOK_TEXT.as_bytes())
            .and_then(|_| fs::set_permissions(HOOK, Permissions::from_mode(0o755)))
            .with_context(|| format!("{HOOK} can't be written"))?;
    }
    // Here its errors are shown, and the unit then finds the work done.
    run_program("/bin/sh", &[SCRIPT, "start"])?;
    if systemd::unavailable().is_none() {
        write_if_changed(UNIT_FILE.as_ref(), UNIT_TEXT.as_bytes())
            .with_context(|| format!("{UNIT_FILE} can't be written"))?;
        systemctl(&["daemon-reload"])?;
        systemctl(&["enable", "--now", UNIT])?;
    }
    Ok(())
}

/// The script goes last, so that a failure can be followed by another try.
fn remove() -> anyhow::Result<()> {
    if is_set_up() {
        run_program("/bin/sh", &[SCRIPT, "stop"])
            .context("the swap stays on. Is there enough memory for what it holds?")?;
    }
    if Path::new(UNIT_FILE).exists() {
        systemctl(&["disable", "--now", UNIT])?;
        delete(UNIT_FILE, fs::remove_file)?;
        systemctl(&["daemon-reload"])?;
    }
    delete_file()?;
    delete(HOOK, fs::remove_file)?;
    delete(SCRIPT, fs::remove_file)
}

fn run_program(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let ran = Command::new(program).args(arguments).output().with_context(|| format!("{program} can't be run"))?;
    ensure!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr).trim());
    Ok(())
}
