//! A scenario's fault: what it affects, what it conflicts with, and how reports describe it.

use clap::ValueEnum;
use embermesh_node::config::ByteSize;
use embermesh_types::fault_api::{Halt, Message, Mishap, Moment, ServerFault, Symptom, Trap};
use serde::{Deserialize, Serialize};

use crate::scenario::Span;

pub(crate) const NO_MESSAGE_HIT: &str = "it hit no message";

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    pub kind: Kind,
    pub at: Span,
    #[serde(rename = "for")]
    pub lasts: Span,
    #[serde(default)]
    pub nodes: Vec<String>,
    /// Each node is hit at its first such moment within the fault's time.
    pub on: Option<Moment>,
    /// The other ends of the links. The default is all nodes outside `nodes`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<String>,
    pub way: Option<Way>,
    pub delay: Option<Span>,
    pub loss: Option<f64>,
    pub duplicate: Option<f64>,
    pub ppm: Option<i64>,
    pub shift_s: Option<i32>,
    pub how: Option<How>,
    pub jitter: Option<Span>,
    /// The default is all kinds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub messages: Vec<Message>,
    /// Their receivers. The default is all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<String>,
    pub share: Option<f64>,
    /// A second.
    pub bandwidth: Option<ByteSize>,
    pub memory: Option<ByteSize>,
    pub action: Option<String>,
}

/// The kinds of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// SIGKILL, and a new start on the same data folder
    Kill,
    /// SIGSTOP for longer than a lease lasts
    Stop,
    /// Links that are cut, one way or both
    Partition,
    /// Links that are slow
    Delay,
    /// Gossip that is lost or duplicated
    Loss,
    /// A container engine that hangs; with Docker also containers killed or paused without the agent's knowledge
    Engine,
    /// A clock that runs fast or slow, or shows a wrong time
    Clock,
    /// A full disk under the data folder; needs root
    Disk,
    /// Messages that are dropped, late, repeated, reset or throttled
    Message,
    /// Another namespace that holds a node's memory
    Memory,
    /// SIGKILL, and a new start on an empty data folder
    Wipe,
    /// A new revision of an action
    Update,
    /// An operator's intent to pause each warm container, busy or not
    Intent,
    /// One node at a time that is half alive: closed port, deaf, one broken link, broken runtime or starved. Not part of `all`
    Sick,
    /// One container of a service that answers 503, hangs or closes its connections. Only a scenario can name the service
    #[value(skip)]
    Server,
}

/// The direction of a link fault, as seen from the fault's nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Way {
    Both,
    Send,
    Receive,
}

/// The variants of faults. [`Kind::variants`] tells which kind has which.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum How {
    Stall,
    Kill,
    Pause,
    Slow,
    Fail,
    Doubt,
    Power,
    Reload,
    Term,
    Leave,
    Drain,
    Force,
    Hold,
    Drop,
    DropReply,
    Delay,
    Duplicate,
    Reset,
    Throttle,
    Port,
    Deaf,
    Link,
    Runtime,
    Starve,
    Error,
    Hang,
    Close,
}

/// The name of a variant in a scenario.
pub fn word(variant: impl Serialize) -> String {
    serde_json::json!(variant).as_str().unwrap_or_default().to_owned()
}

impl Kind {
    pub fn name(self) -> String {
        word(self)
    }

    pub fn variants(self) -> &'static [How] {
        match self {
            Self::Engine => &[How::Stall, How::Kill, How::Pause, How::Slow, How::Fail, How::Doubt],
            Self::Kill => &[How::Power, How::Reload, How::Term, How::Leave, How::Drain, How::Force],
            Self::Partition => &[How::Hold],
            Self::Message => &[How::Drop, How::DropReply, How::Delay, How::Duplicate, How::Reset, How::Throttle],
            Self::Sick => &[How::Port, How::Deaf, How::Link, How::Runtime, How::Starve],
            Self::Server => &[How::Error, How::Hang, How::Close],
            _ => &[],
        }
    }

    /// The kinds that `--faults all` stands for. A longer list would change what each seed means.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied().filter(|kind| *kind != Self::Sick)
    }

    pub fn ends_agent(self) -> bool {
        matches!(self, Self::Kill | Self::Wipe)
    }

    /// Whether it strikes only at a message or a request, which the node's table then shows.
    pub fn needs_traffic(self) -> bool {
        matches!(self, Self::Message | Self::Server)
    }

    pub fn is_link_fault(self) -> bool {
        matches!(self, Self::Partition | Self::Delay | Self::Loss)
    }
}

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
            shift_s: None,
            how: None,
            on: None,
            jitter: None,
            messages: Vec::new(),
            to: Vec::new(),
            share: None,
            bandwidth: None,
            memory: None,
            action: None,
        }
    }

    pub fn ends(&self) -> Span {
        Span(self.at.0 + self.lasts.0)
    }

    /// Whether the two faults conflict on one node.
    pub fn excludes(&self, other: &Fault) -> bool {
        let of_clocks = self.kind == Kind::Clock && other.kind == Kind::Clock;
        of_clocks || (self.is_exclusive() && other.is_exclusive())
    }

    /// A node can have only one exclusive fault at a time.
    pub fn is_exclusive(&self) -> bool {
        self.makes_unavailable() || self.kind == Kind::Disk || self.on.is_some()
    }

    pub fn makes_unavailable(&self) -> bool {
        self.kind.ends_agent() || self.kind == Kind::Stop || self.how == Some(How::Starve)
    }

    /// Whether only simulated disks, engines and service managers can inject it.
    pub fn needs_simulator(&self) -> bool {
        matches!(self.how, Some(How::Term | How::Leave | How::Drain | How::Force | How::Slow | How::Fail | How::Doubt))
    }

    pub fn trap(&self) -> Option<Trap> {
        let then = match self.kind {
            _ if self.how == Some(How::Reload) => return None,
            Kind::Kill | Kind::Wipe => Halt::Kill,
            Kind::Stop => Halt::Stop,
            Kind::Partition => Halt::Cut,
            _ => return None,
        };
        Some(Trap { on: self.on?, then })
    }

    pub fn mishap(&self) -> Option<Mishap> {
        Some(match self.how? {
            How::Drop => Mishap::Drop,
            How::DropReply => Mishap::DropReply,
            How::Delay => Mishap::Delay,
            How::Duplicate => Mishap::Duplicate,
            How::Reset => Mishap::Reset,
            How::Throttle => Mishap::Throttle,
            _ => return None,
        })
    }

    pub(crate) fn on_server(&self) -> Option<ServerFault> {
        let how = match self.how? {
            How::Error => Symptom::Error,
            How::Hang => Symptom::Hang,
            How::Close => Symptom::Close,
            _ => return None,
        };
        Some(ServerFault { action: self.action.clone()?, how, container: None })
    }

    /// Whether the fault names this node as one that may have to apply it. No agent applies a container fault.
    pub fn involves(&self, node: &String) -> bool {
        !self.is_container_fault() && (self.nodes.contains(node) || self.from.contains(node))
    }

    /// Whether the fault kills or pauses a container.
    pub fn is_container_fault(&self) -> bool {
        matches!(self.how, Some(How::Kill | How::Pause))
    }

    pub fn overlaps(&self, other: &Fault) -> bool {
        self.at < other.ends() && other.at < self.ends()
    }

    pub fn stalls_engine(&self) -> bool {
        self.kind == Kind::Engine && matches!(self.how, None | Some(How::Stall))
    }

    /// Whether both ends of the affected links lose datagrams and connections.
    pub fn cuts_links(&self) -> bool {
        self.kind == Kind::Partition || self.how == Some(How::Deaf)
    }

    /// Whether the fault affects traffic from `sender` to `receiver`.
    pub fn affects_link(&self, sender: &str, receiver: &str) -> bool {
        let way = match self.how {
            Some(How::Port | How::Deaf) => Way::Receive,
            Some(How::Link) => Way::Both,
            _ if self.kind.is_link_fault() => self.way.unwrap_or(Way::Both),
            _ => return false,
        };
        let inside = |id: &str| self.nodes.iter().any(|node| node == id);
        let outside = |id: &str| {
            if self.from.is_empty() { !inside(id) } else { self.from.iter().any(|node| node == id) }
        };
        (way != Way::Receive && inside(sender) && outside(receiver))
            || (way != Way::Send && outside(sender) && inside(receiver))
    }

    /// Whether the fault strikes only when the mesh does something: reaches a moment, or sends a message or a request.
    pub fn lies_in_wait(&self) -> bool {
        self.on.is_some() || self.kind.needs_traffic()
    }

    /// What the fault lacked, if it never struck.
    pub fn why_idle(&self) -> &'static str {
        match self.kind {
            _ if self.on.is_some() => "that moment never came",
            Kind::Message => NO_MESSAGE_HIT,
            Kind::Server => "no container of the service got a request there",
            Kind::Intent => "no container was warm",
            Kind::Engine => "no container was running",
            _ => "the node was away",
        }
    }

    /// The plain fault that a node has once its moment has come.
    pub fn sprung_at(&self, node: &str) -> Self {
        Self { on: None, nodes: vec![node.to_owned()], ..self.clone() }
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
            Kind::Kill if self.how == Some(How::Reload) => return write!(f, "reload {nodes}"),
            Kind::Kill => {
                write!(f, "kill {nodes}{}", self.how.map(|how| format!(" ({})", word(how))).unwrap_or_default())
            }
            Kind::Wipe => write!(f, "kill {nodes} and lose the data folder"),
            Kind::Memory => write!(f, "hold {} MB at {nodes}", self.memory.map_or(0, ByteSize::as_mb)),
            Kind::Update => return write!(f, "update {} at {nodes}", self.action.as_deref().unwrap_or_default()),
            Kind::Intent => return write!(f, "propose to pause the containers of {nodes}"),
            Kind::Message => {
                let kinds: Vec<_> = self.messages.iter().map(word).collect();
                let kinds = if kinds.is_empty() { "all".to_owned() } else { kinds.join(", ") };
                write!(f, "{} {} % of {kinds} messages from {nodes}", word(self.how), share(self.share.or(Some(1.0))))?;
                if !self.to.is_empty() {
                    write!(f, " to {}", self.to.join(", "))?;
                }
                self.delay.map_or(Ok(()), |delay| write!(f, " ({delay})"))
            }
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
                other => write!(f, "disturb the engine of {nodes} ({})", word(other)),
            },
            Kind::Clock if self.shift_s.is_some() => {
                write!(f, "clock of {nodes} is off by {:+} s", self.shift_s.unwrap_or(0))
            }
            Kind::Clock => write!(f, "clock of {nodes} runs {:+} ppm", self.ppm.unwrap_or(0)),
            Kind::Server => write!(
                f,
                "break a server of {} at {nodes} ({})",
                self.action.as_deref().unwrap_or_default(),
                word(self.how)
            ),
            Kind::Disk => write!(f, "fill the disk of {nodes}"),
            Kind::Sick => match self.how {
                Some(How::Port) => write!(f, "close the TCP port of {nodes}"),
                Some(How::Deaf) => write!(f, "let {nodes} send, but receive nothing"),
                Some(How::Link) => write!(f, "break TCP {links}"),
                Some(How::Runtime) => write!(f, "break the runtimes of {nodes}"),
                _ => write!(f, "leave {nodes} 2 % of a processor"),
            },
        }?;
        match self.on {
            Some(moment) => write!(f, " {}, for up to {}", moment.says(), self.lasts),
            None => write!(f, " for {}", self.lasts),
        }
    }
}
