//! Says why single services are frozen or don't start at this node, and which command lets them go on.

use std::sync::atomic::Ordering;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::tenure::Status;
use embermesh_types::mesh_api::Problem;

use super::Tenures;

impl Tenures {
    pub(crate) fn problems(&self) -> Vec<Problem> {
        if !self.is_wanted.load(Ordering::Relaxed) || !self.membership.mesh_wait_is_over() {
            return Vec::new();
        }
        let (status, heirs) =
            self.look(|it| (it.status(), Vec::from_iter(it.contests().map(|(heir, _)| heir.clone()))));
        let is_long_refused = self.refused_since.lock().is_some_and(|since| since.elapsed() > self.patience());
        let now = self.context.driver().clock.now();
        self.context.driver().look(|core| {
            let members = core.quotas().members();
            let away = Vec::from_iter(members.peers().filter(|peer| !members.is_live(peer)).cloned());
            let is_overdue = |member: &&NodeId| {
                members
                    .silent()
                    .any(|(it, since)| it == *member && Duration::from_micros(now.since(since)) > self.patience())
            };
            let unaccounted = Vec::from_iter(core.quotas().unaccounted().filter(is_overdue).cloned());
            let heirs = Vec::from_iter(heirs.into_iter().filter(|heir| away.contains(heir)));
            let mut problems = Vec::new();
            if status == Status::Lapsed && away.len() >= members.live().count() {
                let found = "so it has no majority. Its services with a volume or one instance are frozen";
                problems.push(problem(format!("this node does not reach {}, {found}", list(&away, ", ")), &away));
            } else if is_long_refused {
                problems.push(Problem {
                    found: "no majority answers this node's calls in time, so its services with a volume or one instance are frozen".to_owned(),
                    mend: "check its links to its peers, in both directions, and their load".to_owned(),
                });
            } else if !unaccounted.is_empty() {
                let found = "may still run services with one instance, so none without a volume starts here";
                problems.push(problem(format!("{} {found}", list(&unaccounted, " and ")), &unaccounted));
            }
            if !heirs.is_empty() {
                let found = "may have served copies of this node's volumes, so their services wait";
                problems.push(problem(format!("{} {found}", list(&heirs, " and ")), &heirs));
            }
            problems
        })
    }
}

fn problem(found: String, away: &[NodeId]) -> Problem {
    let mend = format!("bring them back. Only if they are really off, run `embermesh forget {}`", list(away, " "));
    Problem { found, mend }
}

fn list(nodes: &[NodeId], separator: &str) -> String {
    Vec::from_iter(nodes.iter().map(NodeId::as_str)).join(separator)
}
