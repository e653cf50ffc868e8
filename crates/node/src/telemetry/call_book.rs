//! The calls that this node has taken, by action: those of the last minutes for the overview, and all for the metrics.
//!
//! A call touches only `fresh`. Readers take that away in one move, so their sums hold up no call.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use embermesh_types::calls::Calls;
use embermesh_types::overview::{Latest, Load, Scope};
use foldhash::fast::FixedState;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::metrics::actions::ActionMetrics;

pub(crate) const STEP: Duration = Duration::from_secs(5);
pub(crate) const MOST_MINUTES: u64 = 10;
const STEPS_A_MINUTE: usize = 12;
/// The open step and so many closed ones tell an action's health.
const LATEST_STEPS: usize = 2;
/// With more rows in all steps together, the oldest steps go. This keeps two minutes of 10,000 busy actions.
const MOST_ROWS: usize = 240_000;

/// By namespace and action. The registry bounds the names.
type Step = HashMap<String, HashMap<String, Calls, FixedState>, FixedState>;
pub(crate) type ByAction = BTreeMap<(String, String), Load>;

pub(crate) struct CallBook {
    fresh: Mutex<Step>,
    history: Mutex<History>,
}

struct History {
    open: Step,
    opened: Instant,
    /// Newest first.
    closed: VecDeque<Step>,
    metrics: ActionMetrics,
}

impl CallBook {
    pub(super) fn new() -> Self {
        let history = History {
            open: Step::default(),
            opened: Instant::now(),
            closed: VecDeque::new(),
            metrics: ActionMetrics::default(),
        };
        Self { fresh: Mutex::default(), history: Mutex::new(history) }
    }

    pub(crate) fn count(&self, namespace: &str, action: &str, change: impl FnOnce(&mut Calls)) {
        let mut fresh = self.fresh.lock();
        match fresh.get_mut(namespace).and_then(|actions| actions.get_mut(action)) {
            Some(calls) => change(calls),
            None => change(fresh.entry(namespace.to_owned()).or_default().entry(action.to_owned()).or_default()),
        }
    }

    /// Called once in each `STEP`.
    pub(crate) fn close_step(&self) {
        let History { open, opened, closed, metrics } = &mut *self.history();
        *opened = Instant::now();
        metrics.forget_idle();
        closed.push_front(std::mem::take(open));
        closed.truncate(MOST_MINUTES as usize * STEPS_A_MINUTE);
        let mut rows = 0;
        closed.retain(|step| {
            rows += step.values().map(HashMap::len).sum::<usize>();
            rows <= MOST_ROWS
        });
    }

    /// The scope's calls by action, and over time. The series lacks the step that is still open.
    pub(crate) fn read(&self, scope: &Scope) -> (ByAction, Vec<Load>) {
        let (history, minutes) = (self.history(), scope.minutes.clamp(1, MOST_MINUTES) as usize);
        let (steps, per_point) = (minutes * STEPS_A_MINUTE, if minutes % 2 == 0 { minutes / 2 } else { minutes });
        let (mut sums, mut series) =
            (HashMap::<_, (Calls, _), FixedState>::default(), vec![Calls::default(); steps / per_point]);
        for (age, step) in [&history.open].into_iter().chain(history.closed.iter().take(steps)).enumerate() {
            for (namespace, actions) in step.iter().filter(|(namespace, _)| scope.covers_namespace(namespace)) {
                for (action, calls) in actions.iter().filter(|(action, _)| scope.covers(namespace, action)) {
                    let (sum, latest) = sums.entry((namespace, action)).or_default();
                    sum.add(calls);
                    let age_s = age.saturating_sub(LATEST_STEPS) as u64 * STEP.as_secs();
                    *latest = Latest::join(*latest, Latest::of(calls, age_s));
                    if age > 0 {
                        series[(steps - age) / per_point].add(calls);
                    }
                }
            }
        }
        let load = |calls: Calls, time: Duration| Load {
            per_second: calls.ended as f64 / time.as_secs_f64().max(1.0),
            calls,
            ..Load::default()
        };
        let time = STEP * steps.min(history.closed.len()) as u32 + history.opened.elapsed();
        (
            sums.into_iter()
                .map(|((namespace, action), (calls, latest))| {
                    ((namespace.clone(), action.clone()), Load { latest, ..load(calls, time) })
                })
                .collect(),
            series.into_iter().map(|calls| load(calls, STEP * per_point as u32)).collect(),
        )
    }

    /// Prometheus text, of one namespace or of all.
    pub(crate) fn metrics(&self, only: Option<&str>) -> String {
        self.history().metrics.render(only)
    }

    /// With all calls until now.
    fn history(&self) -> MutexGuard<'_, History> {
        let mut history = self.history.lock();
        let fresh = std::mem::take(&mut *self.fresh.lock());
        for (namespace, actions) in fresh {
            actions.iter().for_each(|(action, calls)| history.metrics.add(&namespace, action, calls));
            let open = history.open.entry(namespace).or_default();
            actions.into_iter().for_each(|(action, calls)| open.entry(action).or_default().add(&calls));
        }
        history
    }
}

#[cfg(test)]
mod tests {
    use embermesh_types::overview::Health;

    use super::*;

    #[test]
    fn health_goes_by_the_latest_calls_at_any_node() {
        let (books, scope) = ([CallBook::new(), CallBook::new()], Scope { minutes: 2, ..Scope::default() });
        let after = |at: usize, ended, failed, steps| {
            books[at].count("shop", "a", |calls| calls.add(&Calls { ended, failed, ..Calls::default() }));
            (0..steps).for_each(|_| books.iter().for_each(CallBook::close_step));
            let mut sum = Load::default();
            books.iter().flat_map(|book| book.read(&scope).0.into_values()).for_each(|load| sum.add(&load));
            sum.finish();
            sum.health
        };
        assert_eq!(after(0, 0, 0, 0), None);
        assert_eq!(after(0, 1000, 0, 4), Some(Health::Ok));
        assert_eq!(after(0, 1, 1, 4), Some(Health::Failing), "neither old successes nor silence heal it");
        assert_eq!(after(1, 1, 0, 4), Some(Health::Recovered));
        assert_eq!(after(1, 100, 1, 0), Some(Health::Flaky));
        assert_eq!(after(0, 10, 10, 0), Some(Health::Failing));
    }

    #[test]
    fn a_call_moves_through_the_series_and_then_leaves_its_minutes() {
        let (book, scope) = (CallBook::new(), Scope { namespace: "shop".to_owned(), minutes: 1, ..Scope::default() });
        ["shop", "guest"].into_iter().for_each(|namespace| book.count(namespace, "a", |calls| calls.end(1)));
        for age in 0..=13 {
            let (actions, series) = book.read(&scope);
            assert_eq!(actions.len(), usize::from(age <= 12));
            assert_eq!(
                series.iter().position(|point| point.per_second == 0.2),
                (1..=12).contains(&age).then(|| 12 - age)
            );
            book.close_step();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn beyond_the_bound_old_steps_go_and_rates_stay_right() {
        let book = CallBook::new();
        for actions in [MOST_ROWS, 1] {
            let own = (0..actions).map(|action| (action.to_string(), Calls { ended: 5, ..Calls::default() }));
            book.history().open.insert("shop".to_owned(), own.collect());
            book.close_step();
        }
        assert_eq!(
            Vec::from_iter(book.read(&Scope::default()).0.values().map(|load| (load.calls.ended, load.per_second))),
            [(5, 1.0)]
        );
    }
}
