//! Swap for one test at a time. The tests that use it expect a host without swap of its own.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::api::action_path;
use super::{Agent, take_turn, until};

/// A Python function that writes to each page of so many `MB`, and tells how often it has had to wait for one.
/// With `rest_s`, it only sleeps.
pub(crate) const SWEEPS: &str = "import resource, time
held = bytearray(MB << 20)
def main(args):
    waits = lambda: resource.getrusage(resource.RUSAGE_SELF).ru_majflt
    before = waits()
    if 'rest_s' in args:
        time.sleep(args['rest_s'])
    else:
        held[::4096] = b'x' * (len(held) // 4096)
    return {'waits': waits() - before}
";

/// A loop device, since not every file system takes a swap file. It is removed with this value.
pub(crate) struct Swap {
    device: String,
    /// The device below it. The kernel throttles no writes that it knows to be swap.
    disk: String,
    traffic_before_mb: [u64; 2],
    _file: NamedTempFile,
    _turn: File,
}

impl Swap {
    pub(crate) fn of(mb: u64) -> Self {
        let turn = take_turn("swap");
        let others = fs::read_to_string("/proc/swaps").unwrap();
        assert_eq!(others.lines().count(), 1, "this test needs a host without swap:\n{others}");
        let file = NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        File::set_len(file.as_file(), mb << 20).unwrap();
        let attach = |path: &str| run("losetup", &["--find", "--show", "--direct-io=on", path]).trim().to_owned();
        let disk = attach(file.path().to_str().unwrap());
        let device = attach(&disk);
        let swap = Self { traffic_before_mb: traffic_mb(&device), device, disk, _file: file, _turn: turn };
        run("mkswap", &[&swap.device]);
        run("swapon", &[&swap.device]);
        swap
    }

    pub(crate) fn turn_off(&self) {
        run("swapoff", &[&self.device]);
    }

    /// What has reached the device so far, which leaves out zswap's pool.
    pub(crate) fn read_and_written_mb(&self) -> [u64; 2] {
        let now_mb = traffic_mb(&self.device);
        [0, 1].map(|way| now_mb[way] - self.traffic_before_mb[way])
    }

    /// Runs `work`, whose first read from the swap takes so long. Needs cgroup v1.
    pub(crate) fn with_stall<T>(&self, stall: Duration, work: impl FnOnce() -> T) -> T {
        let under_way = self.device.replace("/dev/", "/sys/block/") + "/inflight";
        self.throttle("read", 2).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| {
                until("a read waits", || !fs::read_to_string(&under_way).unwrap().trim().starts_with('0'));
                let began = Instant::now();
                until("the stall is over", || began.elapsed() > stall);
                self.throttle("read", 0).unwrap();
            });
            work()
        })
    }

    /// Lets the device `read` or `write` only so many bytes a second, or any number with 0. Needs cgroup v1.
    pub(crate) fn throttle(&self, direction: &str, bytes: u64) -> io::Result<()> {
        let number = fs::metadata(&self.disk)?.rdev();
        let (major, minor) = (nix::sys::stat::major(number), nix::sys::stat::minor(number));
        let file = format!("/sys/fs/cgroup/blkio/blkio.throttle.{direction}_bps_device");
        fs::write(file, format!("{major}:{minor} {bytes}"))
    }
}

impl Drop for Swap {
    fn drop(&mut self) {
        self.throttle("read", 0).and(self.throttle("write", 0)).ok();
        Command::new("swapoff").arg(&self.device).output().ok();
        Command::new("losetup").args(["--detach", &self.device, &self.disk]).output().ok();
    }
}

/// The host's zswap as `embermesh swap on` leaves it, until this value is dropped. The kernel reads nothing ahead meanwhile,
/// so a page that comes from zswap costs no read of its neighbours on the disk.
pub(crate) struct Zswap {
    settings_before: [(&'static str, String); 3],
}

impl Zswap {
    const CONSENT: &str = "/run/embermesh-swap.zswap";

    pub(crate) fn before(_turn: &Swap) -> Self {
        let files = [
            "/sys/module/zswap/parameters/enabled",
            "/sys/module/zswap/parameters/max_pool_percent",
            "/proc/sys/vm/page-cluster",
        ];
        let zswap = Self { settings_before: files.map(|file| (file, fs::read_to_string(file).unwrap())) };
        fs::write(files[0], "Y").and(fs::write(files[2], "0")).and(fs::write(Self::CONSENT, "33")).unwrap();
        zswap
    }
}

impl Drop for Zswap {
    fn drop(&mut self) {
        fs::remove_file(Self::CONSENT).ok();
        self.settings_before.iter().for_each(|(file, value)| drop(fs::write(file, value)));
    }
}

/// Takes most of a node's 400 MB again and again, until the containers of these actions are asleep.
#[track_caller]
pub(crate) fn put_to_sleep(at: &Agent, names: &[&str]) {
    let exec = json!({"kind": "builtin:1", "main": "sleep"});
    at.put(&(action_path("presses") + "?overwrite=true"), &json!({"exec": exec, "limits": {"memory": 384}}))
        .expect(200);
    until("they sleep", || {
        at.run("presses", &json!({"take_mb": 340, "ms": 200}));
        let asleep = sleepers(at);
        names.iter().all(|name| asleep.iter().any(|container| container["action"] == *name))
    });
}

pub(crate) fn sleepers(at: &Agent) -> Vec<Value> {
    at.containers().into_iter().filter(|container| container["asleep"] == true).collect()
}

/// What has been read from a loop device and written to it, also by its earlier users.
fn traffic_mb(device: &str) -> [u64; 2] {
    let stat = fs::read_to_string(device.replace("/dev/", "/sys/block/") + "/stat").unwrap();
    [2, 6].map(|field| stat.split_whitespace().nth(field).unwrap().parse::<u64>().unwrap() >> 11)
}

#[track_caller]
fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output().unwrap();
    assert!(output.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
