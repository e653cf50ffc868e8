//! Shows a confined container its memory limit where Docker does, in `/sys/fs/cgroup`. Runtimes size their heaps by it.

use std::path::Path;
use std::{fs, io};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

pub(super) const PATH: &str = "/sys/fs/cgroup";
/// Java reads no limit of v1 unless these are mounted too.
const COMPANIONS: [&str; 3] = ["cpu", "cpuacct", "cpuset"];
const READ_ONLY: MsFlags =
    MsFlags::MS_RDONLY.union(MsFlags::MS_NOSUID).union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);
const NONE: Option<&str> = None;

/// Mounts this process's own cgroup at `top`, which lies in the root that is being built.
pub(super) fn mount_at(top: &Path) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWCGROUP)?;
    let own = fs::read_to_string("/proc/self/cgroup")?;
    let hierarchies = own.lines().filter_map(|line| line.split(':').nth(1));
    let has = |controllers: &str, wanted: &[&str]| controllers.split(',').any(|name| wanted.contains(&name));
    let Some(memory) = hierarchies.clone().find(|it| has(it, &["memory"])) else { return mount_v2(top) };
    mount_read_only("cgroup", &top.join("memory"), memory)?;
    for controllers in hierarchies.filter(|it| has(it, &COMPANIONS)) {
        let folder = top.join(controllers);
        mount_read_only("cgroup", &folder, controllers)?;
        // The container may share this cgroup with the whole host, so its files are covered.
        mount_read_only("tmpfs", &folder, "")?;
    }
    Ok(())
}

/// `memory.high` is the allowance of the moment, which Node.js would take for its limit. So that file shows the limit too.
fn mount_v2(top: &Path) -> io::Result<()> {
    mount_read_only("cgroup2", top, "")?;
    Ok(mount(Some(&top.join("memory.max")), &top.join("memory.high"), NONE, MsFlags::MS_BIND, NONE)?)
}

fn mount_read_only(kind: &str, folder: &Path, options: &str) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    Ok(mount(Some(kind), folder, Some(kind), READ_ONLY, Some(options))?)
}
