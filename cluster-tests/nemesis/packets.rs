//! Faults on real packets. The kernel drops them, or hands them to this process (NFQUEUE) to be delayed, lost or
//! reordered.
//!
//! Each fault has its own iptables chain at each receiver, which counts the packets. Drop rules come first, because a
//! packet that leaves a queue skips all further rules. Packets bypass the queues if this process exits.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write as _};
use std::process::Stdio;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use embermesh_host::rng::Rng;
use nfq::{Message, Queue, Verdict};
use nix::sched::{CloneFlags, setns};
use parking_lot::{Condvar, Mutex};

use crate::NODES;
use crate::support::Network;
use crate::support::network::host;

/// How long a packet is held back for reordering.
pub(crate) const HELD_MS: [u64; 2] = [5, 60];
const QUEUE: u16 = 5;
/// The resolution of delays.
const TICK: Duration = Duration::from_millis(1);
const IDLE: Duration = Duration::from_millis(100);
const DROP: &str = "DROP";
const INPUT_CHAIN: &str = "INPUT";

/// What becomes of packets that are queued.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Impairment {
    Delay(Duration),
    Lose(f64),
    Reorder(f64),
}

/// What a fault did to packets.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PacketCounts {
    pub(crate) seen: u64,
    pub(crate) delayed: u64,
    pub(crate) lost: u64,
    pub(crate) overtaken: u64,
}

/// Serves a queue in each node's namespace, until it is dropped.
#[derive(Debug)]
pub(crate) struct Packets {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    faults: BTreeMap<usize, Fault>,
    stopped: bool,
}

#[derive(Debug)]
struct Fault {
    impairment: Impairment,
    /// Sender and receiver.
    links: Vec<(usize, usize)>,
    counts: PacketCounts,
}

impl Packets {
    /// Fails if the kernel has no NFQUEUE.
    pub(crate) fn serve(network: &Network, seed: u64) -> io::Result<Self> {
        let at = |n: usize| Inbound::new(n, network.holder(n), seed);
        let mut nodes: Vec<Inbound> = (1..=NODES).map(at).collect::<io::Result<_>>()?;
        let shared: Arc<Shared> = Arc::default();
        let watched = shared.clone();
        let thread = thread::spawn(move || {
            loop {
                let mut state = watched.state.lock();
                // The queues are polled, and more often while a fault is active.
                let idle = state.faults.is_empty() && nodes.iter().all(|at| at.held.is_empty());
                watched.changed.wait_for(&mut state, if idle { IDLE } else { TICK });
                if state.stopped {
                    return Ok(());
                }
                for at in &mut nodes {
                    at.poll(&mut state.faults)?;
                }
            }
        });
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Sends the packets of these links through the queues.
    pub(crate) fn impair(&self, network: &Network, fault: usize, impairment: Impairment, links: &[(usize, usize)]) {
        let new = Fault { impairment, links: links.to_vec(), counts: PacketCounts::default() };
        self.shared.state.lock().faults.insert(fault, new);
        self.shared.changed.notify_all();
        network.add_chains(fault, links, &format!("NFQUEUE --queue-num {QUEUE} --queue-bypass"));
    }

    /// Ends the fault. Packets that are still held back pass when they are due.
    pub(crate) fn restore(&self, network: &Network, fault: usize) -> PacketCounts {
        network.remove_chains(fault);
        let fault = self.shared.state.lock().faults.remove(&fault);
        fault.map_or_else(PacketCounts::default, |fault| fault.counts)
    }

    /// Fails unless the queues are served.
    #[track_caller]
    pub(crate) fn expect_served(&mut self) {
        if self.thread.as_ref().is_some_and(JoinHandle::is_finished) {
            panic!("queues are not served any more: {:?}", self.thread.take().map(JoinHandle::join));
        }
    }
}

impl Drop for Packets {
    fn drop(&mut self) {
        self.shared.state.lock().stopped = true;
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            let ended = thread.join();
            assert!(thread::panicking() || matches!(ended, Ok(Ok(()))), "the queues were not served: {ended:?}");
        }
    }
}

impl Network {
    /// Drops the packets of these links.
    pub(crate) fn cut(&self, fault: usize, links: &[(usize, usize)]) {
        self.add_chains(fault, links, DROP);
    }

    /// Puts a chain before each receiver, with a rule for each sender.
    fn add_chains(&self, fault: usize, links: &[(usize, usize)], target: &str) {
        for receiver in links.iter().map(|(_, receiver)| *receiver).collect::<BTreeSet<_>>() {
            let senders = links.iter().filter(|(_, to)| *to == receiver).map(|(from, _)| *from);
            let rules: String = senders.map(|from| format!("-A F{fault} -s {} -j {target}\n", host(from))).collect();
            let place = if target == DROP { "-I" } else { "-A" };
            self.change_rules(receiver, &format!(":F{fault} - [0:0]\n{rules}{place} {INPUT_CHAIN} -j F{fault}\n"));
        }
    }

    /// Removes a fault's chains. Returns the number of packets that they matched.
    pub(crate) fn remove_chains(&self, fault: usize) -> u64 {
        let mut caught = 0;
        for n in 1..=NODES {
            let listed = self.command(n, &format!("iptables -w 5 -nvxL F{fault}")).stderr(Stdio::null()).output();
            let listed = listed.unwrap();
            if listed.status.success() {
                caught += String::from_utf8_lossy(&listed.stdout).lines().skip(2).filter_map(packets).sum::<u64>();
                self.change_rules(n, &format!("-D {INPUT_CHAIN} -j F{fault}\n-F F{fault}\n-X F{fault}\n"));
            }
        }
        caught
    }

    /// Lists a node's rules and chains, without the built-in policies.
    pub(crate) fn rules(&self, n: usize) -> Vec<String> {
        let listed = self.command(n, "iptables -w 5 -S").output().unwrap();
        assert!(listed.status.success(), "the rules of n{n} can't be listed");
        let text = String::from_utf8_lossy(&listed.stdout).into_owned();
        text.lines().filter(|line| !line.starts_with("-P ")).map(str::to_owned).collect()
    }

    fn change_rules(&self, n: usize, lines: &str) {
        let mut command = self.command(n, "iptables-restore --noflush --wait 5");
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        write!(child.stdin.take().unwrap(), "*filter\n{lines}COMMIT\n").unwrap();
        assert!(child.wait().unwrap().success(), "rules at n{n}:\n{lines}");
    }
}

/// Reads the packet count from a line of `iptables -nvxL`.
fn packets(line: &str) -> Option<u64> {
    line.split_whitespace().next()?.parse().ok()
}

/// Opens the queue of a namespace. A temporary thread does this, because it must enter the namespace.
fn queue(holder: u32) -> io::Result<Queue> {
    let opened = thread::spawn(move || {
        setns(File::open(format!("/proc/{holder}/ns/net"))?, CloneFlags::CLONE_NEWNET)?;
        let mut queue = Queue::open()?;
        queue.bind(QUEUE)?;
        // A full queue lets packets pass.
        queue.set_fail_open(QUEUE, true)?;
        queue.set_nonblocking(true);
        Ok(queue)
    });
    opened.join().unwrap()
}

/// The inbound packets of one node.
struct Inbound {
    receiver: usize,
    queue: Queue,
    /// The delayed packets and their senders, by due time and number.
    held: BTreeMap<(Instant, u64), (usize, Message)>,
    rng: Rng,
    /// Packets so far.
    arrived: u64,
    /// The number of each sender's latest delivered packet.
    passed: BTreeMap<usize, u64>,
}

impl Inbound {
    fn new(n: usize, holder: u32, seed: u64) -> io::Result<Self> {
        let (queue, rng) = (queue(holder)?, Rng::new(seed ^ n as u64));
        Ok(Self { receiver: n, queue, held: BTreeMap::new(), rng, arrived: 0, passed: BTreeMap::new() })
    }

    /// Reads new packets and releases those that are due.
    fn poll(&mut self, faults: &mut BTreeMap<usize, Fault>) -> io::Result<()> {
        loop {
            match self.queue.recv() {
                Ok(message) => self.on_packet(message, faults)?,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if is_gone(&error) => {}
                Err(error) => return Err(error),
            }
        }
        let now = Instant::now();
        while let Some(due) = self.held.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, number), (sender, message)) = due.remove_entry();
            self.passes(sender, number, faults);
            decide(&mut self.queue, message, Verdict::Accept)?;
        }
        Ok(())
    }

    fn on_packet(&mut self, message: Message, faults: &mut BTreeMap<usize, Fault>) -> io::Result<()> {
        self.arrived += 1;
        let sender = sender(message.get_payload());
        match self.delay(sender, faults) {
            Some(delay) => {
                self.held.insert((Instant::now() + delay, self.arrived), (sender, message));
                Ok(())
            }
            None => decide(&mut self.queue, message, Verdict::Drop),
        }
    }

    /// How long a packet is held back; none if it is lost.
    fn delay(&mut self, sender: usize, faults: &mut BTreeMap<usize, Fault>) -> Option<Duration> {
        let (mut delay, mut lost) = (Duration::ZERO, false);
        for fault in faults.values_mut().filter(|fault| fault.links.contains(&(sender, self.receiver))) {
            fault.counts.seen += 1;
            match fault.impairment {
                Impairment::Delay(by) => {
                    fault.counts.delayed += 1;
                    delay += by;
                }
                Impairment::Lose(share) if self.rng.fraction() < share => {
                    fault.counts.lost += 1;
                    lost = true;
                }
                Impairment::Reorder(share) if self.rng.fraction() < share => {
                    delay += Duration::from_millis(self.rng.between(HELD_MS[0], HELD_MS[1]));
                }
                Impairment::Lose(_) | Impairment::Reorder(_) => {}
            }
        }
        (!lost).then_some(delay)
    }

    /// Counts the packet as overtaken if a later one of its sender has passed.
    fn passes(&mut self, sender: usize, number: u64, faults: &mut BTreeMap<usize, Fault>) {
        let last = self.passed.entry(sender).or_default();
        if number > *last {
            *last = number;
            return;
        }
        for fault in faults.values_mut() {
            if matches!(fault.impairment, Impairment::Reorder(_)) && fault.links.contains(&(sender, self.receiver)) {
                fault.counts.overtaken += 1;
            }
        }
    }
}

fn decide(queue: &mut Queue, mut message: Message, verdict: Verdict) -> io::Result<()> {
    message.set_verdict(verdict);
    match queue.verdict(message) {
        Err(error) if !is_gone(&error) => Err(error),
        _ => Ok(()),
    }
}

/// The kernel has forgotten the packet meanwhile.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

/// The node that an IPv4 packet is from; 0 for none.
fn sender(packet: &[u8]) -> usize {
    match packet.get(12..16) {
        Some([10, 9, 0, n]) => usize::from(*n),
        _ => 0,
    }
}
