//! The open intents of peers.

use std::collections::BTreeMap;

use crate::config::Config;
use crate::ids::{ActionHash, ContainerId};
use crate::output::{IntentKind, IntentNotice};
use crate::time::Time;

/// Limit on remembered intents of peers. They are kept for display and to detect duplicates.
const MOST_HEARD: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct HeardIntents(BTreeMap<ContainerId, Heard>);

/// An intent of a peer that this node heard of.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Heard {
    pub(crate) notice: IntentNotice,
    pub(crate) until: Time,
}

impl HeardIntents {
    pub(crate) fn open(&self, now: Time) -> impl Iterator<Item = &Heard> {
        self.0.values().filter(move |heard| heard.until > now)
    }

    /// Returns false if this round or a later one is known already.
    pub(crate) fn hear(&mut self, notice: &IntentNotice, now: Time, cfg: &Config) -> bool {
        if self.0.get(&notice.container).is_some_and(|heard| heard.notice.round >= notice.round) {
            return false;
        }
        self.0.retain(|_, h| h.until > now);
        if self.0.len() < MOST_HEARD {
            let until = now + notice.window_us.min(cfg.window_us);
            self.0.insert(notice.container.clone(), Heard { notice: notice.clone(), until });
        }
        true
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// The open rounds for the removal of a revision's containers.
    pub(crate) fn removals(&self, hash: ActionHash, now: Time) -> impl Iterator<Item = &IntentNotice> {
        let notices = self.open(now).map(|heard| &heard.notice);
        notices.filter(move |notice| notice.hash == hash && notice.kind == IntentKind::Remove)
    }
}
