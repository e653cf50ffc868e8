//! The latest requests to services that have arrived at this node. They are kept in memory, for each namespace apart.

use std::collections::{HashMap, VecDeque};

use embermesh_core::{ActionId, ContainerId, NodeId};
use embermesh_types::requests::{Answerer, Awaited, RequestView, SLOW_US};
use foldhash::fast::FixedState;
use http::{HeaderValue, Method};
use parking_lot::Mutex;

/// Of a namespace's failed requests, of its slow ones, and of the others. So no kind pushes another out.
const MOST_OF_A_KIND: usize = 500;
/// The namespace that has been quiet longest makes room for a further one.
const MOST_NAMESPACES: usize = 128;

#[derive(Default)]
pub(crate) struct RequestLog(Mutex<HashMap<String, Kept, FixedState>>);

#[derive(Default)]
struct Kept {
    failed: VecDeque<Entry>,
    slow: VecDeque<Entry>,
    others: VecDeque<Entry>,
    last_us: u64,
}

/// [`RequestView`] describes the fields.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) service: ActionId,
    pub(crate) id: HeaderValue,
    pub(crate) time_us: u64,
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) status: u16,
    pub(crate) answered_by: Answerer,
    pub(crate) why: Option<String>,
    pub(crate) waited_us: u64,
    pub(crate) waited_for: Option<Awaited>,
    pub(crate) took_us: u64,
    pub(crate) container: Option<ContainerId>,
}

/// Which requests to list.
pub(crate) struct Wanted {
    pub(crate) service: ActionId,
    /// Empty for any.
    pub(crate) id: String,
    pub(crate) only_failed: bool,
    pub(crate) limit: usize,
}

impl RequestLog {
    pub(crate) fn add(&self, entry: Entry) {
        let mut all = self.0.lock();
        if let Some(kept) = all.get_mut(entry.service.namespace()) {
            return kept.add(entry);
        }
        if all.len() >= MOST_NAMESPACES
            && let Some(quietest) = all.iter().min_by_key(|(_, kept)| kept.last_us).map(|(name, _)| name.clone())
        {
            all.remove(&quietest);
        }
        all.entry(entry.service.namespace().to_owned()).or_default().add(entry);
    }

    /// Adds an entry in the place of the earlier one of the same request.
    pub(crate) fn replace(&self, entry: Entry) {
        if let Some(Kept { failed, slow, others, .. }) = self.0.lock().get_mut(entry.service.namespace()) {
            for kind in [failed, slow, others] {
                kind.retain(|other| other.time_us != entry.time_us || other.id != entry.id);
            }
        }
        self.add(entry);
    }

    /// Newest first.
    pub(crate) fn list(&self, node: &NodeId, wanted: &Wanted) -> Vec<RequestView> {
        let all = self.0.lock();
        let Some(kept) = all.get(wanted.service.namespace()) else { return Vec::new() };
        let rest = kept.slow.iter().chain(&kept.others).filter(|_| !wanted.only_failed);
        let is_wanted = |it: &&Entry| it.service == wanted.service && (wanted.id.is_empty() || it.id == wanted.id);
        let mut found = Vec::from_iter(kept.failed.iter().chain(rest).filter(is_wanted));
        found.sort_unstable_by_key(|entry| entry.time_us);
        found.into_iter().rev().take(wanted.limit).map(|entry| entry.view(node)).collect()
    }
}

impl Kept {
    fn add(&mut self, entry: Entry) {
        self.last_us = self.last_us.max(entry.time_us);
        let kind = if entry.why.is_some() || entry.status >= 500 {
            &mut self.failed
        } else if entry.took_us >= SLOW_US {
            &mut self.slow
        } else {
            &mut self.others
        };
        if kind.len() == MOST_OF_A_KIND {
            kind.pop_front();
        }
        kind.push_back(entry);
    }
}

impl Entry {
    fn view(&self, node: &NodeId) -> RequestView {
        RequestView {
            id: self.id.to_str().unwrap_or_default().to_owned(),
            time_us: self.time_us,
            node: node.to_string(),
            method: self.method.to_string(),
            path: self.path.clone(),
            status: self.status,
            answered_by: self.answered_by,
            why: self.why.clone(),
            waited_us: self.waited_us,
            waited_for: self.waited_for,
            took_us: self.took_us,
            container: self.container.as_ref().map(ToString::to_string),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(namespace: &str, time_us: u64, status: u16, took_us: u64) -> Entry {
        Entry {
            service: ActionId::new(namespace, "web"),
            id: time_us.into(),
            time_us,
            method: Method::GET,
            path: "/".to_owned(),
            status,
            answered_by: Answerer::Server,
            why: None,
            waited_us: 0,
            waited_for: None,
            took_us,
            container: None,
        }
    }

    fn times(log: &RequestLog, namespace: &str) -> Vec<u64> {
        let service = ActionId::new(namespace, "web");
        let wanted = Wanted { service, id: String::new(), only_failed: false, limit: usize::MAX };
        log.list(&NodeId::new("n1"), &wanted).iter().map(|request| request.time_us).collect()
    }

    #[test]
    fn a_flood_of_requests_pushes_out_neither_failed_nor_slow_ones_nor_those_of_another_namespace() {
        let log = RequestLog::default();
        log.add(entry("other", 0, 200, 1));
        log.add(entry("shop", 1, 500, 1));
        log.add(entry("shop", 2, 200, SLOW_US));
        (3..=2_000).for_each(|time_us| log.add(entry("shop", time_us, 404, 1)));
        assert_eq!(times(&log, "shop"), Vec::from_iter((1_501..=2_000).rev().chain([2, 1])));
        assert_eq!(times(&log, "other"), [0]);
    }

    #[test]
    fn the_quietest_namespace_makes_room_for_one_too_many() {
        let log = RequestLog::default();
        (0..=MOST_NAMESPACES as u64).for_each(|nth| log.add(entry(&nth.to_string(), nth, 200, 1)));
        assert_eq!([times(&log, "0"), times(&log, "1")], [vec![], vec![1]]);
    }
}
