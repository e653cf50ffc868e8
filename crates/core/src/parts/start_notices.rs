//! The starts that were announced to a node as their action's home.

use std::collections::BTreeMap;

use crate::ids::{ActionHash, NodeId};
use crate::input::Advice;
use crate::message::Notice;
use crate::time::{Micros, Time};

/// Actions that a home keeps a notice of.
const MOST_ACTIONS: usize = 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct StartNotices(BTreeMap<ActionHash, NoticedStart>);

/// The start that a home sends other nodes to, until it is overdue.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct NoticedStart {
    notice: Notice,
    until: Time,
}

impl StartNotices {
    /// The first node to ask starts, and the others are sent to it. That node decides how many may wait there.
    pub(crate) fn advise(&mut self, notice: Notice, patience_us: Micros, now: Time) -> Advice {
        self.0.retain(|_, start| start.until > now);
        if let Some(first) = self.0.get(&notice.hash).filter(|first| first.notice.from != notice.from) {
            return Advice::ReserveAt { peer: first.notice.from.clone(), epoch: first.notice.from_epoch };
        }
        if self.0.len() < MOST_ACTIONS {
            let until = now + patience_us;
            self.0.insert(notice.hash, NoticedStart { notice, until });
        }
        Advice::Start
    }

    pub(crate) fn forget_peer(&mut self, peer: &NodeId) {
        self.0.retain(|_, start| start.notice.from != *peer);
    }
}
