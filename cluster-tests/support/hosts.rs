//! Bare hosts on a bridge, on which tests type what users type.
//!
//! Each host has its own network, name, processes, `/run` and home folder. All its processes end with it. The bridge `hub`
//! is in a new network namespace of the test's thread, so the test reaches every host and nothing else.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use nix::sched::{CloneFlags, setns};
use serde_json::Value;

use super::agent::{BINARY, TIMES};
use super::network::{API_PORT, MESH_PORT, enter_hub, ip};
use super::{Place, until};

#[derive(Debug)]
pub(crate) struct Hosts {
    hosts: Vec<Host>,
    pub(crate) place: Place,
}

#[derive(Debug)]
pub(crate) struct Host {
    /// `host1`, `host2`, …
    pub(crate) name: String,
    /// The address of `eth0`.
    pub(crate) ip: IpAddr,
    /// The working folder of all commands. The test sees it under the same path.
    pub(crate) home: PathBuf,
    /// The parent of the host's first process.
    holder: Child,
    /// The variables that shorten the protocol's times.
    times: &'static [(&'static str, &'static str)],
}

impl Hosts {
    /// Hosts at 10.9.0.1, 10.9.0.2, …
    pub(crate) fn new(count: usize) -> Self {
        Self::with_addresses(count, "10.9.0.", "/24")
    }

    /// Hosts at fd09::1, fd09::2, … without any IPv4 address.
    pub(crate) fn ipv6(count: usize) -> Self {
        let hosts = Self::with_addresses(count, "fd09::", "/64 nodad");
        for host in hosts.all() {
            host.sh("ip addr del 127.0.0.1/8 dev lo");
        }
        hosts
    }

    fn with_addresses(count: usize, prefix: &str, suffix: &str) -> Self {
        enter_hub(&format!("{prefix}254{suffix}")).unwrap();
        let place = Place::new();
        let boot = |n| {
            let host = Host::boot(&place, format!("host{n}"), format!("{prefix}{n}").parse().unwrap());
            host.plug("hub", "eth0", &format!("{}{suffix}", host.ip));
            host
        };
        Self { hosts: (1..=count).map(boot).collect(), place }
    }

    pub(crate) fn with_default_times(mut self) -> Self {
        self.hosts.iter_mut().for_each(|host| host.times = &[]);
        self
    }

    /// Counts from 1.
    pub(crate) fn host(&self, n: usize) -> &Host {
        &self.hosts[n - 1]
    }

    pub(crate) fn all(&self) -> &[Host] {
        &self.hosts
    }
}

impl Host {
    fn boot(place: &Place, name: String, ip: IpAddr) -> Self {
        let home = place.file(&name);
        fs::create_dir(&home).unwrap();
        // The shell reaps orphans while it waits for `cat`, which ends when the test closes its input or dies.
        // Programs such as faketime name their shared memory after a pid, which is unique only within a host.
        let init = "mount -t tmpfs -o mode=755 none /run; mount -t tmpfs none /dev/shm; mount -t sysfs none /sys
                    ip link set lo up
                    echo $0 > /proc/sys/kernel/hostname; echo up; cat; exit";
        let mut command = Command::new("unshare");
        command.args(["--net", "--uts", "--pid", "--fork", "--mount-proc", "--", "sh", "-ec", init, &name]);
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let said = BufReader::new(holder.stdout.take().unwrap()).lines().next();
        assert!(said.is_some(), "{name} did not boot");
        Self { name, ip, home, holder, times: &TIMES }
    }

    /// Connects a new interface to a bridge in the test's namespace.
    pub(crate) fn plug(&self, bridge: &str, interface: &str, address: &str) {
        let port = format!("{}-{interface}", self.name);
        ip(&format!("link add {port} type veth peer name {interface} netns {}", self.holder.id()));
        ip(&format!("link set {port} master {bridge} up"));
        self.sh(&format!("ip addr add {address} dev {interface}; ip link set {interface} up"));
    }

    /// Leaves this host only the address 10.8.0.2, behind the NAT of `router`.
    pub(crate) fn move_behind(&self, router: &Self) {
        ip("link add lan up type bridge");
        router.plug("lan", "eth1", "10.8.0.1/24");
        router.sh("echo 1 > /proc/sys/net/ipv4/ip_forward; iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE");
        self.plug("lan", "eth1", "10.8.0.2/24");
        self.sh("ip link del eth0; ip route add default via 10.8.0.1");
    }

    /// Forwards a port of this router to the mesh port of the host behind it.
    pub(crate) fn forward(&self, protocol: &str, port: u16) {
        self.sh(&format!(
            "iptables -t nat -A PREROUTING -i eth0 -p {protocol} --dport {port} -j DNAT --to 10.8.0.2:7411"
        ));
    }

    pub(crate) fn mesh_addr(&self) -> SocketAddr {
        SocketAddr::new(self.ip, MESH_PORT)
    }

    pub(crate) fn api_addr(&self) -> SocketAddr {
        SocketAddr::new(self.ip, API_PORT)
    }

    /// The standard data folder.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.home.join("embermesh")
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.data_dir().join("agent.log")).unwrap_or_default()
    }

    /// A command that runs on this host. Its process does not pass signals on: use [`Host::signal`].
    pub(crate) fn command(&self, program: &str) -> Command {
        let pid = self.holder.id();
        let mut command = Command::new("nsenter");
        command.args(["--target", &pid.to_string(), "--net", "--uts", "--mount"]);
        command.arg(format!("--pid=/proc/{pid}/ns/pid_for_children"));
        command.args(["--", "env", "--chdir"]).arg(&self.home).arg(program).stdin(Stdio::null());
        let path = format!("{}:{}", BINARY.trim_end_matches("/embermesh"), std::env::var("PATH").unwrap());
        command.env_clear().envs(self.times.iter().copied()).env("PATH", path);
        command.envs(["HOME", "XDG_STATE_HOME", "TMPDIR"].map(|name| (name, &self.home)));
        command
    }

    /// Runs `work` on a thread in this host's network.
    pub(crate) fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let network = fs::File::open(format!("/proc/{}/ns/net", self.holder.id())).unwrap();
        let enter = move || {
            setns(network, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().unwrap())
    }

    pub(crate) fn embermesh(&self, args: &[&str]) -> Command {
        let mut command = self.command(BINARY);
        command.args(args);
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.embermesh(args).output().unwrap()
    }

    /// Runs `embermesh`, expects a success, and returns the standard output.
    #[track_caller]
    pub(crate) fn ok(&self, args: &[&str]) -> String {
        self.expect_success(&args.join(" "), self.run(args))
    }

    /// Runs `embermesh`, expects this exit code, and returns the standard error.
    #[track_caller]
    pub(crate) fn fails(&self, code: i32, args: &[&str]) -> String {
        let ran = self.run(args);
        assert_eq!(ran.status.code(), Some(code), "{args:?} on {}: {ran:?}", self.name);
        String::from_utf8(ran.stderr).unwrap()
    }

    #[track_caller]
    pub(crate) fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.ok(&[args, &["-o", "json"]].concat())).unwrap()
    }

    /// Runs a script with `embermesh` on its path, expects a success, and returns the standard output.
    #[track_caller]
    pub(crate) fn sh(&self, script: &str) -> String {
        self.expect_success(script, self.command("sh").args(["-ec", script]).output().unwrap())
    }

    #[track_caller]
    fn expect_success(&self, what: &str, ran: Output) -> String {
        assert!(ran.status.success(), "`{what}` on {}: {ran:?}", self.name);
        String::from_utf8(ran.stdout).unwrap()
    }

    /// Starts `embermesh agent` without flags, as a boot would, and waits until it serves.
    #[track_caller]
    pub(crate) fn start(&self) {
        self.start_with("embermesh agent");
    }

    /// Starts an agent by this command line, and waits until it serves.
    #[track_caller]
    pub(crate) fn start_with(&self, line: &str) {
        let starts = || self.log().matches("the node is up").count();
        let before = starts();
        self.sh(&format!("mkdir -p -m 700 embermesh; {line} >> embermesh/agent.log 2>&1 &"));
        until("the agent serves", || starts() > before);
    }

    /// Signals the agent of the standard data folder, e.g. with `KILL`.
    #[track_caller]
    pub(crate) fn signal(&self, signal: &str) {
        self.sh(&format!("kill -{signal} {}", self.agent_pid()));
    }

    /// Stops that agent and waits for its end.
    #[track_caller]
    pub(crate) fn stop(&self) {
        self.signal("TERM");
        self.wait_for_exit();
    }

    #[track_caller]
    pub(crate) fn wait_for_exit(&self) {
        let process = format!("/proc/{}/root/proc/{}", self.holder.id(), self.agent_pid());
        until("the agent has ended", || !fs::exists(&process).unwrap_or(true));
    }

    fn agent_pid(&self) -> u32 {
        let holder = fs::read_to_string(self.data_dir().join("agent.lock")).unwrap();
        holder.trim().trim_start_matches("pid ").parse().unwrap()
    }

    /// The state in which this host's node lists a member.
    pub(crate) fn member_state(&self, id: &str) -> Option<String> {
        let members = self.json(&["members"]);
        let member = members["members"].as_array()?.iter().find(|member| member["node_id"] == id)?;
        member["state"].as_str().map(str::to_owned)
    }

    #[track_caller]
    pub(crate) fn wait_for_member(&self, id: &str, state: &str) {
        until(&format!("{} lists {id} as {state}", self.name), || self.member_state(id).as_deref() == Some(state));
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of {} ---\n{}", self.name, self.log());
        }
        // `wait` closes the input first.
        self.holder.wait().ok();
    }
}
