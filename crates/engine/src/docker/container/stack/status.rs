//! What the states of a stack's members mean for each other, and for the stack's start. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use embermesh_types::stack::{Condition, Dependency, Stack};

/// A trial fails after so many crashes of one member that no other member's start can excuse.
const MOST_CRASHES: u32 = 5;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// For its dependencies.
    #[default]
    Waiting,
    /// It runs, but neither listens nor rests yet.
    Starting,
    /// For its health check.
    Checking,
    /// Each text follows the member's name in a sentence.
    Unhealthy(String),
    Up,
    Restarting(String),
    /// It has ended with status 0, and starts again.
    Repeating,
    Completed,
    Failed(String),
}

#[derive(Debug, Clone, Default)]
struct Status {
    phase: Phase,
    has_started: bool,
    /// It has once ended with status 0.
    has_completed: bool,
    crashes: u32,
}

#[derive(Debug)]
pub(super) struct Statuses(BTreeMap<String, Status>);

/// What a start waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    FrontStarted,
    AllUp,
    /// Only for a failure.
    Never,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Reached,
    Pending(String),
    Failed(String),
}

impl Statuses {
    pub(super) fn of(stack: &Stack) -> Self {
        Self(stack.members.keys().map(|name| (name.clone(), Status::default())).collect())
    }

    pub(super) fn set(&mut self, member: &str, phase: Phase) {
        let is_excused =
            self.0.iter().any(|(name, it)| name != member && matches!(it.phase, Phase::Starting | Phase::Checking));
        let Some(status) = self.0.get_mut(member) else { return };
        status.has_started |= !matches!(phase, Phase::Waiting | Phase::Failed(_));
        status.has_completed |= matches!(phase, Phase::Completed | Phase::Repeating);
        status.crashes += u32::from(matches!(phase, Phase::Restarting(_)) && !is_excused);
        status.phase = phase;
    }

    /// What has failed, if no member runs or will run again.
    pub(super) fn final_failure(&self) -> Option<String> {
        let have_ended = self.0.values().all(|status| matches!(status.phase, Phase::Failed(_) | Phase::Completed));
        let (name, status) = self.0.iter().find(|(_, status)| have_ended && status.phase != Phase::Completed)?;
        Some(format!("member {name} {}", status.phase.describe()))
    }

    /// The members that go on running through an update. `unchanged` are the same in the new revision, and `can_stay` tells which
    /// of them the snapshot for its undo needs no stop of.
    ///
    /// A member restarts with one that it depends on, whose connections or results it has. An unchanged one-shot that only runs
    /// again does not count.
    pub(super) fn survivors(
        &self,
        stack: &Stack,
        unchanged: &BTreeSet<String>,
        can_stay: impl Fn(&str) -> bool,
    ) -> BTreeSet<String> {
        let (mut undisturbed, mut survivors) = (BTreeSet::new(), BTreeSet::new());
        for name in stack.order().concat().into_iter().filter(|name| unchanged.contains(*name)) {
            let member = &stack.members[name];
            let has_its_network = member.network_of.as_ref().is_none_or(|owner| survivors.contains(owner));
            if !has_its_network || !member.depends_on.keys().all(|other| undisturbed.contains(other.as_str())) {
                continue;
            }
            match self.0[name].phase {
                Phase::Up if can_stay(name) => _ = survivors.insert(name.to_owned()),
                Phase::Completed => {}
                _ => continue,
            }
            undisturbed.insert(name);
        }
        survivors
    }

    /// Whether the member may start.
    pub(super) fn admit(&self, stack: &Stack, member: &str) -> Verdict {
        let mut verdict = Verdict::Reached;
        for (name, Dependency { condition, is_optional }) in &stack.members[member].depends_on {
            let Status { phase, has_started, has_completed, .. } = &self.0[name];
            let is_met = match condition {
                Condition::Started => *has_started,
                Condition::Healthy => *phase == Phase::Up,
                Condition::Completed => *has_completed,
            };
            let has_ended = matches!(phase, Phase::Failed(_) | Phase::Completed);
            if is_met || *is_optional && (has_ended || matches!(phase, Phase::Unhealthy(_))) {
                continue;
            }
            let why = format!("waits for member {name}, which {}", phase.describe());
            if has_ended {
                return Verdict::Failed(why);
            }
            verdict = Verdict::Pending(why);
        }
        verdict
    }

    /// A trial needs all members. Any other start serves as Compose would, and gives a database all the time for its recovery.
    pub(super) fn judge(&self, stack: &Stack, goal: Goal, is_trial: bool) -> Verdict {
        // A cause comes before what it holds up.
        let in_order = Vec::from_iter(stack.order().concat().into_iter().map(|name| (name, &self.0[name])));
        let about = |(name, status): &(&str, &Status)| match self.admit(stack, name) {
            Verdict::Pending(why) if status.phase == Phase::Waiting => format!("member {name} {why}"),
            _ => format!("member {name} {}", status.phase.describe()),
        };
        let has_failed = |(name, status): &&(&str, &Status)| match status.phase {
            Phase::Failed(_) => is_trial || *name == stack.front,
            Phase::Unhealthy(_) => is_trial,
            Phase::Restarting(_) => is_trial && status.crashes >= MOST_CRASHES,
            _ => false,
        };
        let is_pending = |(name, status): &&(&str, &Status)| match goal {
            Goal::FrontStarted => *name == stack.front && !status.has_started,
            Goal::AllUp if is_trial => status.phase != Phase::Up && !status.has_completed,
            Goal::AllUp => status.phase == Phase::Starting,
            Goal::Never => *name == stack.front,
        };
        match (in_order.iter().find(has_failed), in_order.iter().find(is_pending)) {
            (Some(failed), _) => Verdict::Failed(about(failed)),
            (None, Some(pending)) => Verdict::Pending(about(pending)),
            (None, None) => Verdict::Reached,
        }
    }
}

impl Phase {
    fn describe(&self) -> &str {
        match self {
            Self::Waiting => "has not started yet",
            Self::Starting => "is starting",
            Self::Checking => "is not healthy yet",
            Self::Up => "still runs",
            Self::Repeating | Self::Completed => "has ended",
            Self::Unhealthy(why) | Self::Restarting(why) | Self::Failed(why) => why,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn stack(of_web: Value) -> (Stack, Statuses) {
        let members = json!({"web": {"depends_on": {"db": of_web}}, "db": {}, "worker": {}});
        let stack = serde_json::from_value(json!({"front": "web", "members": members})).unwrap();
        let statuses = Statuses::of(&stack);
        (stack, statuses)
    }

    fn failed() -> Phase {
        Phase::Failed("has ended with exit status 1".to_owned())
    }

    #[test]
    fn a_member_starts_only_when_the_condition_of_its_dependency_holds() {
        let phases = [Phase::Waiting, Phase::Starting, Phase::Checking, Phase::Up, Phase::Completed];
        for (condition, first_met) in [("started", 1), ("healthy", 3), ("completed", 4)] {
            let (stack, mut statuses) = stack(json!({"condition": condition}));
            let is_admitted = |phase: &Phase| {
                statuses.set("db", phase.clone());
                statuses.admit(&stack, "web") == Verdict::Reached
            };
            assert_eq!(phases.iter().position(is_admitted), Some(first_met), "{condition}");
        }
    }

    #[test]
    fn a_failed_dependency_fails_the_member_with_its_cause_unless_it_is_optional() {
        for is_optional in [false, true] {
            let (stack, mut statuses) = stack(json!({"condition": "completed", "is_optional": is_optional}));
            statuses.set("db", failed());
            let refusal = Verdict::Failed("waits for member db, which has ended with exit status 1".to_owned());
            assert_eq!(statuses.admit(&stack, "web"), if is_optional { Verdict::Reached } else { refusal });
        }
    }

    #[test]
    fn only_a_trial_fails_for_a_member_that_the_front_does_not_need() {
        let (stack, mut statuses) = stack(json!({}));
        statuses.set("db", Phase::Unhealthy("fails its health check".to_owned()));
        statuses.set("web", Phase::Up);
        statuses.set("worker", failed());
        assert_eq!(statuses.judge(&stack, Goal::AllUp, false), Verdict::Reached);
        assert_eq!(
            statuses.judge(&stack, Goal::AllUp, true),
            Verdict::Failed("member db fails its health check".to_owned())
        );
        statuses.set("web", failed());
        assert!(
            matches!(statuses.judge(&stack, Goal::Never, false), Verdict::Failed(why) if why.starts_with("member web"))
        );
    }

    #[test]
    fn a_stack_has_failed_for_good_only_when_no_member_is_left() {
        let (_, mut statuses) = stack(json!({}));
        statuses.set("db", Phase::Completed);
        statuses.set("worker", failed());
        assert_eq!(statuses.final_failure(), None);
        statuses.set("web", Phase::Repeating);
        assert_eq!(statuses.final_failure(), None);
        statuses.set("web", Phase::Completed);
        assert_eq!(statuses.final_failure().unwrap(), "member worker has ended with exit status 1");
    }

    #[test]
    fn an_update_restarts_a_member_that_is_changed_is_not_up_or_must_stop_and_those_that_depend_on_it() {
        let survivors = |of_db: Phase, changed: &str, must_stop: &str| {
            let (stack, mut statuses) = stack(json!({}));
            ["web", "worker"].iter().for_each(|name| statuses.set(name, Phase::Up));
            statuses.set("db", of_db);
            let unchanged = stack.members.keys().filter(|name| *name != changed).cloned().collect();
            Vec::from_iter(statuses.survivors(&stack, &unchanged, |name| name != must_stop)).join(" ")
        };
        assert_eq!(survivors(Phase::Up, "web", ""), "db worker");
        assert_eq!(survivors(Phase::Up, "db", ""), "worker");
        assert_eq!(survivors(Phase::Up, "", "db"), "worker");
        assert_eq!(survivors(Phase::Checking, "", ""), "worker");
        assert_eq!(survivors(Phase::Completed, "worker", "db"), "web", "a one-shot runs again beside it");
        assert_eq!(survivors(Phase::Completed, "db", ""), "worker");
    }

    #[test]
    fn crashes_do_not_count_while_another_member_starts() {
        let (stack, mut statuses) = stack(json!({}));
        for (of_db, has_failed) in [(Phase::Starting, false), (Phase::Up, true)] {
            statuses.set("db", of_db);
            (0..MOST_CRASHES).for_each(|_| statuses.set("web", Phase::Restarting("has ended".to_owned())));
            assert_eq!(matches!(statuses.judge(&stack, Goal::Never, true), Verdict::Failed(_)), has_failed);
        }
    }
}
