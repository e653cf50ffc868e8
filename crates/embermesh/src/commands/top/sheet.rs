//! Reads what a view shows: a few lines of summary, and a table.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use embermesh_core::schedule::Fate;
use embermesh_types::calls::Calls;
use embermesh_types::mesh_api::LogTail;
use embermesh_types::overview::{Health, Load, Overview};

use crate::commands::client::{Client, encoded};
use crate::commands::output::{human_mb, human_ms, human_us};
use crate::commands::{CommandError, activation, in_hand, schedule};

const FIGURES: [&str; 9] = ["CALLS/S", "P50", "P99", "FAILED", "REFUSED", "COLD", "CHARGED", "REAL", "CONTAINERS"];
/// A last column with one of these headings has sentences or lists.
const PROSE: [&str; 9] =
    ["HEALTH", "LIMITS", "RULES", "STATE", "WHY IT IS STILL HERE", "VETOED BY", "LINES", "THE LAST LINES", NEEDS_RIGHT];
const NEEDS_RIGHT: &str = "This list needs a key with `administer`.";
/// The summary names so many failing functions.
const MOST_FAILING: usize = 3;
/// Enough for the largest log of a run that goes on.
const MOST_LOG_PIECES: usize = 64;
const MOST_LOG_LINES: usize = 5_000;

#[derive(Clone, Default, PartialEq)]
pub(super) struct View {
    pub(super) subject: Subject,
    pub(super) tab: Tab,
    pub(super) sort: String,
    pub(super) filter: String,
    pub(super) minutes: u64,
}

#[derive(Clone, Default, PartialEq)]
pub(super) enum Subject {
    #[default]
    Mesh,
    Namespace(String),
    Node(String),
    Function {
        namespace: String,
        name: String,
    },
    Activation {
        namespace: String,
        id: String,
    },
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) enum Tab {
    #[default]
    Functions,
    Nodes,
    Namespaces,
    Containers,
    Leases,
    Intents,
    Schedules,
    Triggers,
    Activations,
    Failed,
    Log,
}

#[derive(Default)]
pub(super) struct Sheet {
    pub(super) summary: Vec<String>,
    pub(super) headings: Vec<&'static str>,
    pub(super) rows: Vec<Row>,
    pub(super) refresh: Duration,
}

#[derive(Default)]
pub(super) struct Row {
    pub(super) cells: Vec<String>,
    pub(super) leads_to: Option<Subject>,
    pub(super) alarm: Alarm,
    rank: u64,
}

#[derive(Clone, Copy, Default)]
pub(super) enum Alarm {
    #[default]
    None,
    Warning,
    Failure,
}

impl Alarm {
    fn failure_if(is_failure: bool) -> Self {
        if is_failure { Self::Failure } else { Self::None }
    }
}

impl Sheet {
    pub(super) fn ends_in_prose(&self) -> bool {
        self.headings.last().is_some_and(|last| PROSE.contains(last))
    }
}

impl Subject {
    pub(super) fn tabs(&self) -> &'static [Tab] {
        match self {
            Self::Mesh => &[
                Tab::Functions,
                Tab::Nodes,
                Tab::Namespaces,
                Tab::Containers,
                Tab::Leases,
                Tab::Intents,
                Tab::Schedules,
                Tab::Triggers,
            ],
            Self::Namespace(_) => {
                &[Tab::Functions, Tab::Activations, Tab::Failed, Tab::Containers, Tab::Schedules, Tab::Triggers]
            }
            Self::Node(_) => &[Tab::Containers, Tab::Functions, Tab::Leases, Tab::Intents],
            Self::Function { .. } => &[Tab::Activations, Tab::Failed, Tab::Containers, Tab::Leases, Tab::Intents],
            Self::Activation { .. } => &[Tab::Log],
        }
    }

    pub(super) fn title(&self) -> String {
        match self {
            Self::Mesh => "the mesh".to_owned(),
            Self::Namespace(name) => format!("namespace {name}"),
            Self::Node(id) => format!("node {id}"),
            Self::Function { namespace, name } => format!("action {namespace}/{name}"),
            Self::Activation { id, .. } => format!("activation {id}"),
        }
    }
}

impl View {
    pub(super) fn query(&self) -> String {
        let scope = match &self.subject {
            Subject::Mesh | Subject::Activation { .. } => String::new(),
            Subject::Namespace(name) => format!("&namespace={}", encoded(name)),
            Subject::Node(id) => format!("&node={}", encoded(id)),
            Subject::Function { namespace, name } => {
                format!("&namespace={}&action={}", encoded(namespace), encoded(name))
            }
        };
        format!("limit=200&minutes={}&sort={}&filter={}{scope}", self.minutes, self.sort, encoded(&self.filter))
    }

    pub(super) async fn read(&self, client: &Client) -> Result<Sheet, CommandError> {
        let mut sheet = match &self.subject {
            Subject::Activation { namespace, id } => log(client, namespace, id).await?,
            _ => self.sheet(client, super::overview(client, &self.query()).await?.parse()?).await?,
        };
        let filter = self.filter.trim().to_lowercase();
        sheet.rows.retain(|row| row.cells.iter().any(|cell| cell.to_lowercase().contains(&filter)));
        sheet.rows.sort_by_key(|row| Reverse(row.rank));
        Ok(sheet)
    }

    pub(super) async fn sheet(&self, client: &Client, mesh: Overview) -> Result<Sheet, CommandError> {
        let mut summary = summary(&mesh);
        let around = |first, last| [&[first][..], &FIGURES, &[last]].concat();
        let (headings, rows) = match self.tab {
            Tab::Functions => {
                summary.extend(first_of(mesh.functions.len(), mesh.function_count as usize, "functions"));
                let rows = mesh.functions.into_iter().map(|f| {
                    self.row(
                        format!("{}/{}", f.namespace, f.name),
                        &f.load,
                        health(&f.load).to_owned(),
                        Subject::Function { namespace: f.namespace, name: f.name },
                    )
                });
                (around("ACTION", "HEALTH"), rows.collect())
            }
            Tab::Namespaces => {
                let rows = mesh.namespaces.into_iter().map(|(name, one)| {
                    let used = |limit| one.used.get(limit).map(|used| format!("{used}/")).unwrap_or_default();
                    let limits =
                        Vec::from_iter(one.limits.iter().map(|(limit, most)| format!("{limit} {}{most}", used(limit))));
                    self.row(name.clone(), &one.load, limits.join(", "), Subject::Namespace(name))
                });
                (around("NAMESPACE", "LIMITS"), rows.collect())
            }
            Tab::Schedules => {
                summary.extend(first_of(mesh.schedules.len(), mesh.schedule_count, "schedules"));
                let rows = mesh.schedules.into_iter().map(|it| Row {
                    alarm: Alarm::failure_if(
                        it.problem.is_some() || it.last.as_ref().is_some_and(|last| last.fate != Fate::Success),
                    ),
                    ..leading(schedule::row(&it), Subject::Function { namespace: it.namespace, name: it.target })
                });
                (schedule::HEADINGS.into(), rows.collect())
            }
            Tab::Triggers => {
                summary.extend(first_of(mesh.triggers.len(), mesh.trigger_count, "triggers"));
                let rows = mesh.triggers.into_iter().map(|it| {
                    let rules = it.rules.iter().map(|rule| {
                        format!("{} → {}{}", rule.name, rule.action, if rule.active { "" } else { " (inactive)" })
                    });
                    let cells = vec![
                        format!("{}/{}", it.namespace, it.name),
                        it.feed.unwrap_or_default(),
                        Vec::from_iter(rules).join(", "),
                    ];
                    leading(cells, Subject::Function { namespace: it.namespace, name: it.name })
                });
                (vec!["TRIGGER", "FEED", "RULES"], rows.collect())
            }
            Tab::Activations | Tab::Failed | Tab::Log => {
                (activation::HEADINGS.into(), self.activations(client, &mesh).await?)
            }
            _ if !mesh.administers => (vec![NEEDS_RIGHT], Vec::new()),
            Tab::Nodes => {
                let rows = mesh.nodes.into_iter().map(|node| {
                    let troubles = BTreeSet::from_iter(node.not_ready.iter().chain(&node.ailments).map(String::as_str));
                    let state = format!(
                        "{}, {} waiting, offers {} {}",
                        node.state,
                        node.queued,
                        human_mb(node.memory_mb),
                        Vec::from_iter(troubles.iter().copied()).join("; ")
                    );
                    Row {
                        alarm: Alarm::failure_if(node.state != "live" || !troubles.is_empty()),
                        ..self.row(node.node_id.clone(), &node.load, state, Subject::Node(node.node_id))
                    }
                });
                (around("NODE", "STATE"), rows.collect())
            }
            Tab::Containers => {
                let rows = mesh.containers.into_iter().map(|c| {
                    let (function, real) =
                        (format!("{}/{}", c.namespace, c.action), c.memory_used_mb.map(|mb| human_mb(mb.into())));
                    let state = c.shown_state().to_owned();
                    let cells =
                        vec![c.container_id, function, state, human_mb(c.charged_mb), real.unwrap_or_default(), c.why];
                    Row {
                        rank: c.charged_mb,
                        ..leading(cells, Subject::Function { namespace: c.namespace, name: c.action })
                    }
                });
                (vec!["CONTAINER", "ACTION", "STATE", "CHARGED", "REAL", "WHY IT IS STILL HERE"], rows.collect())
            }
            Tab::Leases => {
                let rows = mesh.leases.into_iter().map(|l| {
                    leading(vec![format!("{} → {}", l.holder, l.owner), l.leases.to_string()], Subject::Node(l.owner))
                });
                (vec!["HOLDER → OWNER", "LEASES"], rows.collect())
            }
            Tab::Intents => {
                let rows = mesh.intents.into_iter().map(|i| {
                    let (function, vetoes) = (
                        format!("{}/{}", i.namespace, i.action),
                        Vec::from_iter(i.vetoes.into_iter().map(|veto| veto.peer)),
                    );
                    leading(
                        vec![i.intent_id, function, i.kind, human_ms(i.closes_in_ms), vetoes.join(", ")],
                        Subject::Node(i.owner),
                    )
                });
                (vec!["INTENT", "ACTION", "TO", "CLOSES IN", "VETOED BY"], rows.collect())
            }
        };
        Ok(Sheet { summary, headings, rows, refresh: Duration::from_millis(mesh.refresh_ms) })
    }

    fn row(&self, name: String, load: &Load, last: String, subject: Subject) -> Row {
        let mut cells = vec![name, format!("{:.1}", load.per_second), time(load.p50_us), time(load.p99_us)];
        cells.extend([load.calls.failed, load.calls.refused, load.calls.cold].map(|count| count.to_string()));
        cells.extend([human_mb(load.charged_mb), human_mb(load.used_mb), load.containers.to_string(), last]);
        Row {
            alarm: match load.judged() {
                Some(Health::Failing) => Alarm::Failure,
                Some(Health::Flaky) => Alarm::Warning,
                _ => Alarm::None,
            },
            rank: load.figure(&self.sort),
            ..leading(cells, subject)
        }
    }

    async fn activations(&self, client: &Client, Overview { scope, .. }: &Overview) -> Result<Vec<Row>, CommandError> {
        let (namespace, name, failed) = (encoded(&scope.namespace), encoded(&scope.action), self.tab == Tab::Failed);
        let path = format!("/api/v1/namespaces/{namespace}/activations?unfinished=true&failed={failed}&name={name}");
        let rows = client.get(&path).await?.parse::<Vec<_>>()?.into_iter().map(|summary| activation::row(&summary));
        Ok(rows
            .map(|cells| {
                leading(cells.clone(), Subject::Activation { namespace: scope.namespace.clone(), id: cells[0].clone() })
            })
            .collect())
    }
}

fn first_of(shown: usize, all: usize, what: &str) -> Option<String> {
    (shown < all).then(|| format!("the first {shown} of {all} {what}"))
}

fn leading(cells: Vec<String>, subject: Subject) -> Row {
    Row { cells, leads_to: Some(subject), ..Row::default() }
}

/// Empty if nothing has failed, so that only the others take a second line in a narrow terminal.
fn health(load: &Load) -> &'static str {
    match load.judged() {
        _ if load.is_down => "down",
        Some(Health::Failing) => "failing",
        Some(Health::Flaky) => "flaky",
        Some(Health::Recovered) => "recovered",
        Some(Health::Ok) | None => "",
    }
}

/// Neither 0 nor 100 unless it is exactly that.
fn percent(part: u64, whole: u64) -> String {
    match 100 * part / whole.max(1) {
        0 if part > 0 => "<1".to_owned(),
        floor => floor.to_string(),
    }
}

fn time(us: Option<u64>) -> String {
    us.map_or("-".to_owned(), human_us)
}

fn summary(
    Overview { total, series, scope, starts_saved, unreachable, failing, failing_count, .. }: &Overview,
) -> Vec<String> {
    let Calls { failed, refused, local, leased, resumed, cold, cold_reasons, refusal_reasons, .. } = &total.calls;
    let over_time = |sort| {
        let (bars, top) =
            (['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'], series.iter().map(|point| point.figure(sort)).fold(1, u64::max));
        String::from_iter(series.iter().map(|point| bars[(point.figure(sort) * 7 / top) as usize]))
    };
    let [local, leased, resumed, cold] =
        [local, leased, resumed, cold].map(|part| percent(*part, local + leased + resumed + cold));
    let why = |reasons: &BTreeMap<String, u64>| {
        Vec::from_iter(reasons.iter().map(|(reason, count)| format!("{count} {reason}")))
    };
    let mut lines = vec![
        format!(
            "calls    {} {:.1}/s in {} min, {failed} failed, {refused} refused",
            over_time("rate"),
            total.per_second,
            scope.minutes
        ),
        format!("p99      {} {}; p50 {}", over_time("p99"), time(total.p99_us), time(total.p50_us)),
        format!(
            "served   {local}% local, {leased}% leased, {resumed}% resumed, {cold}% cold; starts saved: {starts_saved}"
        ),
        format!(
            "memory   {} charged, {} real; containers: {}",
            human_mb(total.charged_mb),
            human_mb(total.used_mb),
            total.containers
        ),
    ];
    if total.swap_mb + total.calls.wakes > 0 {
        lines.push(format!(
            "swap     {}; sleepers: {}; wakes: {}",
            human_mb(total.swap_mb),
            total.sleepers,
            total.calls.wakes
        ));
    }
    let more = (*failing_count > MOST_FAILING).then(|| format!("and {} more", failing_count - MOST_FAILING));
    let failing = Vec::from_iter(failing.iter().take(MOST_FAILING).cloned().chain(more));
    for (name, list) in [
        ("cold", &why(cold_reasons)),
        ("refused", &why(refusal_reasons)),
        ("FAILING", &failing),
        ("MISSING", unreachable),
    ] {
        lines.extend((!list.is_empty()).then(|| format!("{name:<9}{}", list.join(", "))));
    }
    lines
}

async fn log(client: &Client, namespace: &str, id: &str) -> Result<Sheet, CommandError> {
    let mut tail = LogTail::default();
    for _ in 0..MOST_LOG_PIECES {
        let more = in_hand::tail(client, namespace, id, tail.logs.len()).await?;
        let is_last = more.ended || more.logs.is_empty();
        tail.logs.extend(more.logs);
        (tail.ended, tail.runs_at) = (more.ended, more.runs_at);
        if is_last {
            break;
        }
    }
    let (about, refresh) = match tail.runs_at {
        _ if tail.ended => (
            activation::record_details(&client.get(&activation::path(namespace, id)).await?.parse()?),
            Duration::from_secs(60),
        ),
        Some(node) => (format!("it runs at {node}"), Duration::ZERO),
        None => ("it has not ended".to_owned(), Duration::ZERO),
    };
    let cut = tail.logs.len().saturating_sub(MOST_LOG_LINES);
    let rows = tail.logs.into_iter().skip(cut).map(|line| Row { cells: vec![line], ..Row::default() }).collect();
    Ok(Sheet {
        summary: about.lines().map(str::to_owned).collect(),
        headings: vec![if cut > 0 { "THE LAST LINES" } else { "LINES" }],
        rows,
        refresh,
    })
}
