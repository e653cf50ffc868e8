//! Properties of a scenario's fault: what it affects, what it conflicts with, and how reports describe it.

use super::scenario::{Fault, How, Kind, Span, Way};

impl Fault {
    /// A fault with none of the optional keys set.
    pub fn new(kind: Kind, at: Span, lasts: Span, nodes: Vec<String>) -> Self {
        Self {
            kind,
            at,
            lasts,
            nodes,
            from: Vec::new(),
            way: None,
            delay: None,
            loss: None,
            duplicate: None,
            ppm: None,
            how: None,
        }
    }

    pub fn ends(&self) -> Span {
        Span(self.at.0 + self.lasts.0)
    }

    /// Whether the two faults conflict on one node.
    pub(super) fn excludes(&self, other: &Fault) -> bool {
        let of_clocks = self.kind == Kind::Clock && other.kind == Kind::Clock;
        of_clocks || (self.is_exclusive() && other.is_exclusive())
    }

    /// A node can have only one exclusive fault at a time.
    pub(super) fn is_exclusive(&self) -> bool {
        matches!(self.kind, Kind::Kill | Kind::Stop | Kind::Disk)
    }

    pub fn makes_unavailable(&self) -> bool {
        matches!(self.kind, Kind::Kill | Kind::Stop)
    }

    /// Whether the fault names this node as one that may have to apply it. No agent applies a container fault.
    pub(super) fn involves(&self, node: &String) -> bool {
        !self.is_container_fault() && (self.nodes.contains(node) || self.from.contains(node))
    }

    /// Whether the fault kills or pauses a container.
    pub fn is_container_fault(&self) -> bool {
        self.how.is_some_and(|how| how != How::Stall)
    }

    pub(super) fn overlaps(&self, other: &Fault) -> bool {
        self.at < other.ends() && other.at < self.ends()
    }

    pub(super) fn is_active_at(&self, at: Span) -> bool {
        self.at <= at && at < self.ends()
    }

    pub(super) fn stalls_engine(&self) -> bool {
        self.kind == Kind::Engine && !self.is_container_fault()
    }

    /// Whether the fault affects traffic from `sender` to `receiver`.
    pub fn affects_link(&self, sender: &str, receiver: &str) -> bool {
        if !self.kind.is_link_fault() {
            return false;
        }
        let inside = |id: &str| self.nodes.iter().any(|node| node == id);
        let outside = |id: &str| {
            if self.from.is_empty() { !inside(id) } else { self.from.iter().any(|node| node == id) }
        };
        let way = self.way.unwrap_or(Way::Both);
        (way != Way::Receive && inside(sender) && outside(receiver))
            || (way != Way::Send && outside(sender) && inside(receiver))
    }

    /// The affected links in words, such as "from n1 to n2".
    pub fn describe_links(&self) -> String {
        let nodes = self.nodes.join(", ");
        let ends = if self.from.is_empty() { "all others".to_owned() } else { self.from.join(", ") };
        match self.way.unwrap_or(Way::Both) {
            Way::Both => format!("between {nodes} and {ends}"),
            Way::Send => format!("from {nodes} to {ends}"),
            Way::Receive => format!("from {ends} to {nodes}"),
        }
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let nodes = self.nodes.join(", ");
        let links = self.describe_links();
        let share = |share: Option<f64>| (share.unwrap_or(0.0) * 100.0).round();
        match self.kind {
            Kind::Kill => write!(f, "kill {nodes}"),
            Kind::Stop => write!(f, "stop {nodes}"),
            Kind::Partition => write!(f, "cut the traffic {links}"),
            Kind::Delay => write!(f, "delay the traffic {links} by {}", self.delay.unwrap_or(Span::ms(0))),
            Kind::Loss => {
                write!(f, "lose {} % of gossip {links}, duplicate {} %", share(self.loss), share(self.duplicate))
            }
            Kind::Engine => match self.how.unwrap_or(How::Stall) {
                How::Stall => write!(f, "stall the engine of {nodes}"),
                How::Kill => write!(f, "kill a container of {}", self.nodes.join(" or ")),
                How::Pause => write!(f, "pause a container of {}", self.nodes.join(" or ")),
            },
            Kind::Clock => write!(f, "clock of {nodes} runs {:+} ppm", self.ppm.unwrap_or(0)),
            Kind::Disk => write!(f, "fill the disk of {nodes}"),
        }?;
        write!(f, " for {}", self.lasts)
    }
}
