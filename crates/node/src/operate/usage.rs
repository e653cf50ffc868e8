//! Who used what: takes the figures from the core, writes them once a minute, and adds up those of all nodes.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::{Input, Output, usage};
use embermesh_proto::v1;
use embermesh_store::usage::{MINUTE_MS, UsageFiles};
use embermesh_types::tenant_api::{Usage, Used, UsedBy};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};

use super::{Operations, OperatorError};

/// The metrics of single actions begin anew beyond this many, since deleted ones would add up.
const MOST_ACTIONS: usize = 20_000;
const DISK_PATIENCE: Duration = Duration::from_secs(10);

pub(crate) struct UsageBook {
    figures: Mutex<Figures>,
    /// Held while figures pass from `unwritten` into the files, and while both are read.
    files: Arc<tokio::sync::Mutex<UsageFiles>>,
}

#[derive(Default)]
struct Figures {
    unwritten: Usage,
    since_start: Usage,
}

impl UsageBook {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self { figures: Mutex::default(), files: Arc::new(UsageFiles::new(data_dir.join("usage")).into()) }
    }
}

impl Operations {
    /// Writes the figures at the end of each minute, and when the node stops.
    pub(crate) async fn keep_usage(&self) {
        let mut stops = false;
        while !stops {
            let at_ms = self.context.wall_ms();
            stops = tokio::select! {
                () = sleep(Duration::from_millis(MINUTE_MS - at_ms % MINUTE_MS)) => false,
                () = self.context.lifecycle().stopped() => true,
            };
            let take = |figures: &mut Figures| std::mem::take(&mut figures.unwritten);
            if let Err(error) = self.with_files(take, move |files, unwritten| files.add(at_ms, &unwritten)).await {
                tracing::warn!(%error, "the usage could not be written; it stays in memory");
            }
        }
    }

    /// The sum of all nodes since a Unix time.
    pub(crate) async fn usage(&self, since_ms: u64) -> Result<Usage, OperatorError> {
        let question = v1::InspectRequest { what: "usage".to_owned(), since_ms, ..Default::default() };
        let (own, (of_peers, mut unreachable)) =
            tokio::join!(self.own_usage(since_ms), self.membership.peers().inspect(question));
        unreachable.extend(self.context.driver().look(|core| {
            let members = core.quotas().members();
            Vec::from_iter(members.peers().filter(|peer| !members.is_live(peer)).map(ToString::to_string))
        }));
        let mut sum = Usage { unreachable, ..own? };
        of_peers.iter().for_each(|usage| sum.add(usage));
        Ok(sum)
    }

    pub(crate) async fn own_usage(&self, since_ms: u64) -> Result<Usage, OperatorError> {
        let now_ms = self.context.wall_ms();
        let read = move |files: &mut UsageFiles, unwritten| {
            let mut sum = files.since(since_ms.min(now_ms), now_ms)?;
            sum.add(&unwritten);
            Ok(sum)
        };
        let sum = self.with_files(|figures| figures.unwritten.clone(), read).await;
        sum.map_err(|error| OperatorError::Unavailable(format!("the usage can't be read: {error}")))
    }

    /// Prometheus text, of one namespace or of all.
    pub(crate) fn usage_metrics(&self, only: Option<&str>) -> String {
        let mut usage = self.figures().since_start.clone();
        only.into_iter().for_each(|namespace| usage.keep_only(namespace));
        let mut text = String::new();
        let mut family = |name: &str, help: &str, used: &UsedBy, [outer, inner]: [&str; 2], value: fn(&Used) -> f64| {
            writeln!(text, "# HELP embermesh_{name} {help}\n# TYPE embermesh_{name} counter").ok();
            for (first, second, used) in used.iter().flat_map(|(a, all)| all.iter().map(move |(b, used)| (a, b, used)))
            {
                writeln!(text, "embermesh_{name}{{{outer}={first:?},{inner}={second:?}}} {}", value(used)).ok();
            }
        };
        let (calls, running) = (|used: &Used| used.calls as f64, |used: &Used| byte_seconds(used.running_mb_s));
        let (of_action, of_peer) = (["namespace", "action"], ["node", "peer"]);
        let Usage { actions, lent, borrowed, .. } = &usage;
        family("usage_calls_total", "Runs in this node's containers.", actions, of_action, calls);
        family("usage_running_byte_seconds_total", "Memory of containers with a run.", actions, of_action, running);
        let warm = |used: &Used| byte_seconds(used.warm_mb_s);
        family(
            "usage_warm_byte_seconds_total",
            "Memory charged to containers without a run.",
            actions,
            of_action,
            warm,
        );
        family("lent_calls_total", "Runs for a peer in this node's containers.", lent, of_peer, calls);
        family("lent_byte_seconds_total", "Memory of the slots of those runs.", lent, of_peer, running);
        family("borrowed_calls_total", "Runs for this node in a peer's containers.", borrowed, of_peer, calls);
        family("borrowed_byte_seconds_total", "Memory of the slots of those runs.", borrowed, of_peer, running);
        text
    }

    async fn with_files<T: Send + 'static>(
        &self,
        unwritten: impl FnOnce(&mut Figures) -> Usage,
        work: impl FnOnce(&mut UsageFiles, Usage) -> std::io::Result<T> + Send + 'static,
    ) -> std::io::Result<T> {
        let on_disk = async {
            let mut files = self.usage.files.clone().lock_owned().await;
            let unwritten = unwritten(&mut self.figures());
            self.context.lifecycle().blocking().run(move || work(&mut files, unwritten)).await
        };
        timeout(DISK_PATIENCE, on_disk).await?.unwrap_or_else(|_| Err(std::io::Error::other("the node is going down")))
    }

    /// The figures, with all that the core has counted until now.
    fn figures(&self) -> MutexGuard<'_, Figures> {
        let mut figures = self.usage.figures.lock();
        let pick = |output: &Output| match output {
            Output::Usage(usage) => Some(shown(self.context.id().as_str(), usage)),
            _ => None,
        };
        let news = self.context.driver().step_and_pick(Input::UsageRequested, pick).unwrap_or_default();
        if figures.since_start.actions.values().map(|actions| actions.len()).sum::<usize>() > MOST_ACTIONS {
            figures.since_start = Usage::default();
        }
        figures.unwritten.add(&news);
        figures.since_start.add(&news);
        figures
    }
}

fn shown(node: &str, counted: &usage::Usage) -> Usage {
    let used = |used: &usage::Used| Used {
        calls: used.calls,
        running_mb_s: used.running_mb_us as f64 / 1e6,
        warm_mb_s: used.warm_mb_us as f64 / 1e6,
    };
    let mut shown = Usage::default();
    for (action, more) in &counted.actions {
        shown.namespaces.entry(action.namespace().to_owned()).or_default().add(&used(more));
        shown.actions.entry(action.namespace().to_owned()).or_default().insert(action.name().to_owned(), used(more));
    }
    for (shown, counted) in [(&mut shown.lent, &counted.lent), (&mut shown.borrowed, &counted.borrowed)] {
        for (peer, more) in counted {
            shown.entry(node.to_owned()).or_default().insert(peer.to_string(), used(more));
        }
    }
    shown
}

fn byte_seconds(mb_s: f64) -> f64 {
    (mb_s * f64::from(1 << 20)).round()
}
