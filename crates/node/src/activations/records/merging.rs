//! Merges the activation lists of several nodes, newest first and without duplicates. `skip` and `limit` apply to the
//! merged list. Pages are fetched only as needed, and one page per node is held in memory.

use std::collections::HashSet;
use std::vec::IntoIter;

use embermesh_store::{ActivationFilter, ActivationSummary};

/// Maximum entries in one page, as also stated in proto/embermesh/v1/mesh.proto.
pub(super) const MOST_PAGE: usize = 1_000;
/// Maximum entries in the pages of all nodes together. Each node may still send `LEAST_PAGE`.
const ALL_PAGES: usize = 4_096;
const LEAST_PAGE: usize = 8;

#[derive(Debug)]
pub(super) struct Merging {
    lists: Vec<List>,
    skip: usize,
    limit: usize,
    /// The merged entries, each with the index of its source list.
    taken: Vec<(usize, ActivationSummary)>,
    /// The current start time and the ids seen with it. Copies of a record share a start time, so this finds
    /// duplicates.
    moment: (u64, HashSet<String>),
}

/// A cursor into one node's list.
#[derive(Debug)]
struct List {
    page: IntoIter<ActivationSummary>,
    /// The query for the next page.
    next: ActivationFilter,
    has_begun: bool,
    has_ended: bool,
}

impl List {
    fn head(&self) -> Option<&ActivationSummary> {
        self.page.as_slice().first()
    }

    /// Whether the next page is needed, because it may hold entries at least as new as `head`.
    fn may_continue(&self, head: Option<&ActivationSummary>) -> bool {
        let reaches = |head: &ActivationSummary| self.next.upto_ms.is_none_or(|upto| upto >= head.start_ms);
        !self.has_ended && self.head().is_none() && (!self.has_begun || head.is_none_or(reaches))
    }
}

impl Merging {
    pub(super) fn new(lists: usize, filter: &ActivationFilter) -> Self {
        let next = ActivationFilter { skip: 0, limit: 0, ..filter.clone() };
        let list = || List { page: Vec::new().into_iter(), next: next.clone(), has_begun: false, has_ended: false };
        Self {
            lists: (0..lists).map(|_| list()).collect(),
            skip: filter.skip,
            limit: filter.limit,
            taken: Vec::new(),
            moment: (0, HashSet::new()),
        }
    }

    /// Merges as far as the fetched pages allow. Returns the pages to fetch next, each with its list's index. An empty
    /// result means that the merge is complete.
    pub(super) fn advance(&mut self) -> Vec<(usize, ActivationFilter)> {
        while self.taken.len() < self.limit {
            let heads = self.lists.iter().enumerate().filter_map(|(number, list)| Some((number, list.head()?)));
            let newest = heads.max_by_key(|(_, line)| (line.start_ms, line.activation_id.as_str()));
            let head = newest.map(|(_, line)| line);
            if self.lists.iter().any(|list| list.may_continue(head)) {
                let size = self.page_size();
                let behind = self.lists.iter().enumerate().filter(|(_, list)| list.may_continue(head));
                return behind.map(|(n, list)| (n, ActivationFilter { limit: size, ..list.next.clone() })).collect();
            }
            let Some(number) = newest.map(|(number, _)| number) else { break };
            let Some(line) = self.lists[number].page.next() else { break };
            if self.is_known(&line) {
                continue;
            }
            match self.skip.checked_sub(1) {
                Some(left) => self.skip = left,
                None => self.taken.push((number, line)),
            }
        }
        Vec::new()
    }

    /// Accepts a fetched page. Returns false if it is out of order or longer than requested.
    pub(super) fn fill(&mut self, number: usize, asked: &ActivationFilter, page: Vec<ActivationSummary>) -> bool {
        let starts = || page.iter().map(|line| line.start_ms);
        let goes_on = asked.upto_ms.into_iter().chain(starts()).is_sorted_by(|before, after| before >= after);
        if !goes_on || page.len() > asked.limit {
            return false;
        }
        let list = &mut self.lists[number];
        (list.has_begun, list.has_ended) = (true, page.len() < asked.limit);
        if let Some(last) = page.last().map(|line| line.start_ms) {
            let skip = starts().filter(|start| *start == last).count();
            let before = if asked.upto_ms == Some(last) { asked.skip } else { 0 };
            (list.next.upto_ms, list.next.skip) = (Some(last), before + skip);
        }
        list.page = page.into_iter();
        true
    }

    /// Stops fetching pages from that node.
    pub(super) fn give_up(&mut self, number: usize) {
        self.lists[number].has_ended = true;
    }

    pub(super) fn finish(self) -> Vec<(usize, ActivationSummary)> {
        self.taken
    }

    fn page_size(&self) -> usize {
        let each = (ALL_PAGES / self.lists.len().max(1)).clamp(LEAST_PAGE, MOST_PAGE);
        each.min(self.skip.saturating_add(self.limit - self.taken.len()))
    }

    fn is_known(&mut self, line: &ActivationSummary) -> bool {
        if self.moment.0 != line.start_ms {
            self.moment = (line.start_ms, HashSet::new());
        }
        // An activation that ended during the merge appears twice. Its record comes first, because its start is later
        // than its arrival.
        let has_ended =
            line.unfinished.is_some() && self.taken.iter().any(|(_, t)| t.activation_id == line.activation_id);
        !self.moment.1.insert(line.activation_id.clone()) || has_ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::activations::records::tests::record;
    use embermesh_store::{Unfinished, UnfinishedState};

    /// A node's list: starts and ids, the newest first.
    type Node = Vec<(u64, u64)>;

    fn filter(skip: usize, limit: usize) -> ActivationFilter {
        ActivationFilter { skip, limit, ..ActivationFilter::default() }
    }

    fn line((start, id): (u64, u64)) -> ActivationSummary {
        record("guest", "a", id, start).summary()
    }

    fn page(node: &Node, asked: &ActivationFilter) -> Vec<ActivationSummary> {
        let upto = asked.upto_ms.unwrap_or(u64::MAX);
        let reached = node.iter().copied().filter(|(start, _)| *start <= upto);
        reached.skip(asked.skip).take(asked.limit).map(line).collect()
    }

    /// The merged list's ids, and how many lines came for it.
    fn merged(nodes: &[Node], filter: &ActivationFilter) -> (Vec<u64>, usize) {
        let (mut merging, mut lines) = (Merging::new(nodes.len(), filter), 0);
        loop {
            let wanted = merging.advance();
            if wanted.is_empty() {
                break;
            }
            for (number, asked) in wanted {
                let page = page(&nodes[number], &asked);
                lines += page.len();
                assert!(merging.fill(number, &asked, page));
            }
        }
        let ids = merging.finish().into_iter().map(|(_, line)| u64::from_str_radix(&line.activation_id, 16));
        (ids.map(Result::unwrap_or_default).collect(), lines)
    }

    /// 2,000 activations: one began every millisecond at each of three nodes in turn, and every tenth has a copy at the next.
    fn busy() -> (Vec<Node>, Vec<u64>) {
        let mut nodes = vec![Node::new(); 3];
        for n in (0..2_000).rev() {
            let at = n as usize % 3;
            nodes[at].push((n / 4, n));
            if n % 10 == 0 {
                nodes[(at + 1) % 3].push((n / 4, n));
            }
        }
        (nodes, (0..2_000).rev().collect())
    }

    #[test]
    fn lists_are_merged_by_start_then_by_id_and_each_activation_is_there_once() {
        let (nodes, all) = busy();
        for (skip, limit) in [(0, 1), (0, 30), (7, 30), (990, 30), (1_990, 30), (0, 200), (2_000, 5), (usize::MAX, 5)] {
            let expected: Vec<u64> = all.iter().copied().skip(skip).take(limit).collect();
            assert_eq!(merged(&nodes, &filter(skip, limit)).0, expected, "skip {skip}, limit {limit}");
        }
    }

    #[test]
    fn pages_of_a_merged_list_show_each_activation_once_however_the_nodes_are_ordered() {
        let (mut nodes, all) = busy();
        let mut seen = Vec::new();
        for number in 0..20 {
            nodes.rotate_left(1);
            seen.extend(merged(&nodes, &filter(number * 100, 100)).0);
        }
        assert_eq!(seen, all);
    }

    #[test]
    fn a_short_list_of_many_nodes_takes_a_few_lines_of_each() {
        let nodes: Vec<Node> = (0..600).map(|node| (0..1_000).rev().map(|n| (n, 1_000 * node + n)).collect()).collect();
        let (ids, lines) = merged(&nodes, &filter(0, 200));
        assert_eq!(ids.len(), 200);
        assert!(lines <= 600 * LEAST_PAGE, "{lines} lines");
        let (_, lines) = merged(&nodes[..3], &filter(0, 30));
        assert_eq!(lines, 90, "of few nodes all that may be needed at once");
    }

    #[test]
    fn activations_of_one_moment_are_all_listed_over_many_pages() {
        let node: Node = (0..2_500).rev().map(|id| (7, id)).collect();
        let (ids, _) = merged(&[node, vec![(9, 9_999), (7, 3)]], &filter(0, 3_000));
        assert_eq!((ids.len(), ids[0]), (2_501, 9_999));
    }

    #[test]
    fn a_page_that_does_not_go_on_where_the_last_one_ended_is_refused() {
        let asked = ActivationFilter { upto_ms: Some(5), ..filter(0, 2) };
        let mut merging = Merging::new(1, &filter(0, 9));
        for bad in [vec![(6, 1)], vec![(3, 1), (4, 2)], vec![(3, 1), (2, 2), (1, 3)]] {
            assert!(!merging.fill(0, &asked, bad.into_iter().map(line).collect()));
        }
        assert!(merging.fill(0, &asked, vec![line((5, 1))]));
    }

    #[test]
    fn an_activation_that_ended_while_the_lists_were_read_is_told_as_ended() {
        let waited = Unfinished { state: UnfinishedState::Waiting, node: "n1".to_owned(), age: 1 };
        let before = ActivationSummary { unfinished: Some(waited), status_code: None, ..line((3, 1)) };
        let mut merging = Merging::new(1, &filter(0, 2));
        let wanted = merging.advance();
        assert!(merging.fill(0, &wanted[0].1, vec![line((5, 1)), before]));
        merging.give_up(0);
        assert!(merging.advance().is_empty());
        let taken = merging.finish();
        assert_eq!(taken.iter().map(|(_, line)| line.status_code).collect::<Vec<_>>(), [Some(0)]);
    }
}
