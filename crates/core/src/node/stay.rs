//! Why a container is still here, for people.

use std::collections::BTreeSet;

use super::Node;
use crate::container::{Container, Lifecycle};
use crate::ids::NodeId;
use crate::node::views::Memory;
use crate::output::IntentKind;
use crate::policy::VetoReason;
use crate::time::{Micros, SECOND, Time};

impl Node {
    /// Empty for an unknown container.
    pub fn why_it_stays(&self, number: u64) -> String {
        let Some(container) = self.pool.get(number) else { return String::new() };
        if let Some(heir) = self.inventory().awaited_successor(number) {
            return match heir {
                _ if !self.drain.is_active() => "Its node is short of memory, and has offered it to a peer.".to_owned(),
                Some(heir) => format!("Its node drains. It serves until its successor on {heir} is warm."),
                None => "Its node drains. It serves until a peer has room for its successor.".to_owned(),
            };
        }
        match container.state() {
            Lifecycle::Warm | Lifecycle::Paused if container.unused() => {
                why_idle_one_stays(number, self.idle_due(number), self.memory())
            }
            Lifecycle::Warm => format!("It is in use: {}.", users(container)),
            Lifecycle::Retiring if !container.unused() => {
                format!("It takes no new calls, and goes when these end: {}.", users(container))
            }
            Lifecycle::Retiring if container.is_finishing_work(self.now) => {
                let left = time(container.work.0.ends_at.map_or(0, |at| at.since(self.now)));
                format!("It takes no new calls. Its program is busy, and has {left} to finish.")
            }
            state => format!(
                "It has been {state} for {}, and waits for its engine or its code.",
                time(self.now.since(container.since))
            ),
        }
    }
}

fn why_idle_one_stays(number: u64, idle_due: Option<Time>, memory: Memory<'_>) -> String {
    let Memory { now, cfg, .. } = memory;
    let container = &memory.pool[number];
    if let Some(intent) = &container.intent {
        let verb = match intent.kind {
            IntentKind::Pause => "pause it",
            IntentKind::Remove => "remove it",
        };
        let rest = if intent.awaits_engine {
            "waits for the engine".to_owned()
        } else if intent.vetoes.is_empty() {
            format!("waits {} more for vetoes", time(intent.closes_at.since(now)))
        } else {
            format!("{} vetoed", names(intent.vetoes.keys()))
        };
        return format!("Its owner intends to {verb}, and {rest}.");
    }
    if container.workload.stays_on() && memory.actions.is_outdated(container) {
        return "It is of an earlier version. Its turn to be replaced comes when the new instances stay up.".to_owned();
    }
    if container.workload.stays_on() && !container.is_frozen {
        return "It is a worker, or always on.".to_owned();
    }
    if let Some(reason) = container.veto(now, cfg) {
        let left = time(container.work.0.bound(cfg).since(now));
        return if container.is_frozen {
            format!("Its program was {} when it was paused. It resumes when there is room.", reason.name())
        } else {
            format!(
                "Its program is {}, which keeps it for up to {left}, unless a waiting call needs its memory.",
                reason.name()
            )
        };
    }
    if now < container.rounds.hold_until {
        let left = time(container.rounds.hold_until.since(now));
        let vetoes = container.vetoed_by.0.iter().map(|(peer, reason)| format!("{peer} ({})", reason.name()));
        return format!(
            "A veto of {} keeps it for {left} more, unless a waiting call needs its memory.",
            Vec::from_iter(vetoes).join(", ")
        );
    }
    if memory.is_kept_warm(number) {
        let action = memory.actions.get(&container.action).filter(|action| memory.costs.holds_for_forecast(action));
        return match action.and_then(|action| action.forecast.next()) {
            Some((_, VetoReason::Retry)) => "A retry needs it soon.",
            Some((_, VetoReason::Sequence)) => "A sequence needs it soon.",
            Some(_) => "A schedule needs it soon.",
            None => "Its action's min-warm keeps it.",
        }
        .to_owned();
    }
    if container.connections == 0
        && memory.outlasts_idleness(number)
        && (container.is_frozen || container.stays_awake(cfg))
    {
        return "It is its service's last container, and goes only if memory is short.".to_owned();
    }
    let Some(due) = idle_due else {
        return match container.connections {
            0 => "It is kept for its node's next start.".to_owned(),
            open => format!("It has {open} idle connection(s), and goes only if memory is short."),
        };
    };
    let idle = time(now.since(container.idle_since));
    let left = time(due.since(now));
    if container.is_asleep() {
        let swap_mb = container.swap_mb;
        return format!(
            "It sleeps with {swap_mb} MB in swap. Its removal is proposed in {left}, or sooner if swap is short."
        );
    }
    let next = match container.state() {
        Lifecycle::Warm if !container.stays_awake(cfg) => "pause",
        _ => "removal",
    };
    format!("It has waited {idle} for a call. Its {next} is proposed in {left}, or sooner if memory is short.")
}

fn users(container: &Container) -> String {
    let holders: BTreeSet<_> = container.leases().values().map(|lease| &lease.holder).collect();
    let runs = match container.runs().len() {
        0 => None,
        1 => Some("1 run".to_owned()),
        runs => Some(format!("{runs} runs")),
    };
    let leases = (!holders.is_empty()).then(|| format!("a lease of {}", names(holders)));
    Vec::from_iter(runs.into_iter().chain(leases)).join(" and ")
}

fn names<'n>(nodes: impl IntoIterator<Item = &'n NodeId>) -> String {
    Vec::from_iter(nodes.into_iter().map(NodeId::as_str)).join(", ")
}

fn time(us: Micros) -> String {
    match us.div_ceil(SECOND) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}
