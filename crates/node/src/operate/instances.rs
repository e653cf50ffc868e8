//! The end of a deployment: waits until a service whose instances all run has them, all of the new revision.
//!
//! The nodes replace instances by themselves, so this only watches. It asks them for their containers, since adverts are hints.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::node::Shortfall;
use embermesh_core::{ActionSpec, Revision};
use embermesh_types::mesh_api::Container;
use embermesh_types::overview::Scope;
use tokio::time::{Instant, sleep};

use super::Operations;
use crate::actions::ActionError;
use crate::actions::registry::entity::Action;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long nothing may start or end. The nodes go on with an update that stands still a little sooner.
const STANDSTILL: Duration = Duration::from_secs(25);
/// How long instances that keep crashing get to come up again.
const RECOVERY: Duration = Duration::from_secs(10);
/// The command waits for its answer for longer.
const LONGEST: Duration = Duration::from_mins(20);
const MOST_LINES: usize = 20;

/// What the looks at a service's containers have found.
#[derive(Default)]
struct Tally {
    ready: usize,
    outdated: usize,
    /// Some container starts or ends.
    is_changing: bool,
    /// The ids of the new revision's containers at the last look.
    present: HashSet<String>,
    /// The ids of all its containers that have been seen ready.
    have_run: HashSet<String>,
    /// The ids of all containers of earlier revisions that have been seen.
    earlier: HashSet<String>,
}

impl Operations {
    /// The revision stays published if this fails.
    pub(super) async fn await_instances(self: &Arc<Self>, entry: &Arc<Action>) -> Result<(), ActionError> {
        let spec = self.actions.catalog().spec(entry);
        if !spec.constraints.keeps_several() {
            return Ok(());
        }
        let scope = Scope { namespace: entry.namespace.clone(), action: entry.name.clone(), ..Scope::default() };
        let began = Instant::now();
        let mut moved_at = began;
        let mut most_ready = 0;
        let mut tally = Tally::default();
        while self.is_newest(entry) {
            let overview = self.overview(scope.clone()).await.ok_or_else(|| tally.unwatched(entry, &spec))?;
            tally.count(&overview.containers, &spec.revision);
            let shortfall = self.context.driver().look(|core| core.copies().shortfall(&spec));
            let wanted = if shortfall == Some(Shortfall::LocalData) { 1 } else { spec.constraints.min_warm as usize };
            // Workers that exit after some jobs may never all run at once.
            let take_turns = shortfall.is_none() && tally.have_run.len() >= 2 * wanted;
            if (tally.ready >= wanted || take_turns) && tally.outdated == 0 {
                break;
            }
            let is_losing = shortfall == Some(Shortfall::Losses);
            if tally.ready > most_ready || (tally.is_changing && !is_losing) {
                moved_at = Instant::now();
            }
            most_ready = most_ready.max(tally.ready);
            let is_stuck = moved_at.elapsed() >= if is_losing { RECOVERY } else { STANDSTILL };
            if is_stuck || began.elapsed() >= LONGEST {
                let logs = if is_losing { self.last_words(&spec, &tally).await } else { Vec::new() };
                let error = format!("{}. `embermesh action rollback` goes back", cause(shortfall, is_stuck));
                return Err(ActionError::TrialFailed { outcome: tally.outcome(entry, &spec), error, logs });
            }
            tokio::select! {
                () = sleep(LOOK_EVERY) => {}
                () = self.context.lifecycle().stopped() => return Err(tally.unwatched(entry, &spec)),
            }
        }
        Ok(())
    }

    fn is_newest(&self, entry: &Action) -> bool {
        let newest = self.actions.registry().get_any(&entry.namespace, &entry.name);
        newest.is_some_and(|newest| newest.revision == entry.revision)
    }

    /// The last lines of the new revision's container that has ended last.
    async fn last_words(self: &Arc<Self>, spec: &ActionSpec, tally: &Tally) -> Vec<String> {
        let lines = self.service_log(&spec.action, "").await.unwrap_or_default().lines;
        let has_ended = |id: &String| !tally.present.contains(id) && !tally.earlier.contains(id);
        let Some(last) = lines.iter().rfind(|line| has_ended(&line.container)) else { return Vec::new() };
        let own = Vec::from_iter(lines.iter().filter(|line| line.container == last.container));
        own[own.len().saturating_sub(MOST_LINES)..].iter().map(|line| line.text.clone()).collect()
    }
}

impl Tally {
    fn count(&mut self, containers: &[Container], revision: &Revision) {
        let revision = revision.to_string();
        let (new, old): (Vec<_>, Vec<_>) = containers.iter().partition(|it| it.revision == revision);
        self.ready = new.iter().filter(|it| it.state == "warm").count();
        self.have_run.extend(new.iter().filter(|it| it.state == "warm").map(|it| it.container_id.clone()));
        self.outdated = old.len();
        self.is_changing = containers.iter().any(|it| it.state != "warm");
        self.earlier.extend(old.into_iter().map(|it| it.container_id.clone()));
        self.present = new.into_iter().map(|it| it.container_id.clone()).collect();
    }

    fn unwatched(&self, entry: &Action, spec: &ActionSpec) -> ActionError {
        let error = "This node is going down, and the others go on: repeat the command to wait for them".to_owned();
        ActionError::TrialFailed { outcome: self.outcome(entry, spec), error, logs: Vec::new() }
    }

    fn outcome(&self, entry: &Action, spec: &ActionSpec) -> String {
        let beside = match self.outdated {
            0 => String::new(),
            outdated => format!(", beside {outdated} of an earlier version"),
        };
        let wanted = spec.constraints.min_warm;
        format!("version {} is deployed, but {} of its {wanted} instances run{beside}", entry.version, self.ready)
    }
}

fn cause(shortfall: Option<Shortfall>, is_stuck: bool) -> String {
    match shortfall {
        Some(Shortfall::Losses) => {
            "Its instances crash or fail to start. The nodes keep trying, and replace no earlier one meanwhile"
                .to_owned()
        }
        Some(Shortfall::Limit { limit, most }) => {
            format!("The namespace's limit `{}` of {most} allows no further one", limit.name())
        }
        _ if is_stuck => format!(
            "No further one has begun to start for {STANDSTILL:?}: the nodes that it fits may lack the memory (see \
             `embermesh members`), so lower --instances or --memory"
        ),
        _ => {
            format!("The nodes go on, but have not finished within {LONGEST:?}: see `embermesh containers --all-nodes`")
        }
    }
}
