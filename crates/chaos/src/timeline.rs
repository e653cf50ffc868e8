//! Draws a run's page: caveats, broken promises, figures, charts over time, a lane for each container, and all verdicts.

mod chart;

use std::collections::BTreeMap;

use embermesh_core::container::Lifecycle;
use embermesh_core::output::IntentEnd;

use self::chart::Chart;
pub(crate) use self::chart::seconds;
use crate::caveats::Caveat;
use crate::checks::Check;
use crate::counterexample;
use crate::evidence::{Evidence, Stage};
use crate::fault::{Kind, word};
use crate::figures::names::{GROUPS, Name};
use crate::figures::{Figures, Interval};
use crate::lanes::Round;
use crate::page::{escaped, page, table, warning};
use crate::report::Findings;

const LANE: f64 = 24.0;
/// These keep the page of a long run small enough for a browser.
const MOST_LANES: usize = 200;
const MOST_BARS: usize = 50_000;

const GREEN: &str = "#3f9b62";
const BLUE: &str = "#2f6fd0";
const SKY: &str = "#5fb4d9";
const VIOLET: &str = "#8a4fc4";
const AMBER: &str = "#d9a021";
const RED: &str = "#c9372c";
const GREY: &str = "#98a2ae";

pub(crate) fn draw(findings: &Findings) -> String {
    let Findings { evidence, checks, caveats, figures, .. } = findings;
    let parts = [
        summary(evidence, checks, caveats),
        checks
            .iter()
            .filter(|check| check.is_inconclusive())
            .map(|check| warning(&check.doubt(), &check.seen))
            .collect(),
        caveats.iter().map(|caveat| warning(caveat.cause.title(), &caveat.says)).collect(),
        checks.iter().filter(|check| check.is_violated()).map(|check| broken(check, caveats)).collect(),
        "<h2>Time line</h2>".to_owned(),
        faults(findings),
        latency(findings),
        calls(findings),
        host(findings),
        memory(findings),
        containers(findings),
        totals(figures),
        tables(evidence, checks),
    ];
    page(&format!("Chaos run, seed {}", evidence.scenario.seed), &parts.concat())
}

fn summary(evidence: &Evidence, checks: &[Check], caveats: &[Caveat]) -> String {
    let count = |word| checks.iter().filter(|check| check.word() == word).count();
    let verdict = match count("VIOLATED") {
        0 if checks.iter().any(Check::is_inconclusive) => {
            "<b class=inconclusive>the run is inconclusive</b>".to_owned()
        }
        0 => "<b class=held>every promise that was judged held</b>".to_owned(),
        n => {
            let is_explained = |check: &&Check| check.is_violated() && caveats.iter().any(|it| it.explains(check));
            let outside = match checks.iter().filter(is_explained).count() {
                0 => String::new(),
                explained => format!(", {explained} of them outside the protocol's assumptions"),
            };
            format!("<b class=violated>{n} of {} promises violated{outside}</b>", checks.len())
        }
    };
    let run = &evidence.run;
    let (nodes, flag) = match run.stage {
        Stage::OwnAgents => ("real agents", ""),
        Stage::RunningMesh => ("nodes of a running mesh", " --running"),
        Stage::Simulator => ("simulated nodes", " --simulate"),
    };
    let again = escaped(&run.again.clone().unwrap_or(format!("embermesh chaos run --scenario scenario.toml{flag}")));
    format!(
        "<p>{verdict}: {} held, {} not exercised, {} not judged.<p class=dim>{} {nodes} for {}. To repeat the run: <code>{again}</code></p>",
        count("held"),
        count("not exercised"),
        count("not judged"),
        run.nodes.len(),
        evidence.scenario.duration
    )
}

fn broken(check: &Check, caveats: &[Caveat]) -> String {
    let [name, says, seen] = [&check.name, &check.says, &check.seen].map(|text| escaped(text));
    let story =
        if check.counterexample.is_empty() { String::new() } else { counterexample::html(&check.counterexample) };
    let excuse = match caveats.iter().any(|caveat| caveat.explains(check)) {
        true => "<p class=fault>The protocol does not promise this in such a scenario.",
        false => "",
    };
    format!(
        "<h2 class=violated>{name}</h2><p class=dim>The promise: {says}.{excuse}<p>{seen}</p><div class=scroll>{story}</div>"
    )
}

fn totals(figures: &Figures) -> String {
    let line = |name: &Name| {
        format!(
            "<p title={}><span class=dim>{}</span><b>{}</b></p>",
            name.key,
            name.words,
            name.amount(figures.get(name.key))
        )
    };
    let groups = GROUPS
        .map(|(title, names)| format!("<div><h3>{title}</h3>{}</div>", String::from_iter(names.iter().map(line))));
    format!("<h2>Figures</h2><div class=figures>{}</div>", groups.concat())
}

fn colour(kind: Kind) -> &'static str {
    match kind {
        Kind::Kill => RED,
        Kind::Wipe => "#8c1d4f",
        Kind::Stop => VIOLET,
        Kind::Partition => BLUE,
        Kind::Delay => SKY,
        Kind::Loss => GREY,
        Kind::Engine => "#c9772b",
        Kind::Clock => "#2b9c86",
        Kind::Disk => "#8b6b43",
        Kind::Message => AMBER,
        Kind::Memory => "#d668b0",
        Kind::Update => "#8fa832",
        Kind::Intent => "#55607a",
        Kind::Server => "#8a3f6b",
        Kind::Sick => "#b5542f",
    }
}

/// A chart with a line at each violation.
fn marked(Findings { evidence, checks, .. }: &Findings, height: f64) -> Chart {
    let mut chart = Chart::new(evidence.run.calls_ended_ms, height);
    checks.iter().filter_map(|check| check.at_ms).for_each(|ms| chart.mark(ms));
    chart
}

/// Such a chart with the faults as bands behind it.
fn banded(findings: &Findings, height: f64) -> Chart {
    let (mut chart, evidence) = (marked(findings, height), &findings.evidence);
    for fault in evidence.faults.iter().filter(|fault| !fault.nodes.is_empty()) {
        chart.bar(
            (fault.from_ms as f64, fault.to_ms as f64),
            (0.0, height),
            &format!("{}1c", colour(fault.kind)),
            &fault.says,
        );
    }
    chart
}

/// Such a chart with a scale from 0 to `most`.
fn scaled(findings: &Findings, most: f64, unit: &str) -> Chart {
    let mut chart = banded(findings, 110.0);
    for (y, value) in [(0.0, most), (chart.height, 0.0)] {
        chart.rule(y);
        chart.label(y, &format!("{value:.0} {unit}"));
    }
    chart
}

fn faults(findings: &Findings) -> String {
    let (evidence, run) = (&findings.evidence, &findings.evidence.run);
    let violated = Vec::from_iter(findings.checks.iter().filter(|check| check.is_violated()));
    let mut chart = marked(findings, LANE * (run.nodes.len() + violated.len()) as f64);
    let healing = if run.healed_ms.is_some() { ("healing", "#3f9b6266") } else { ("not healed", "#c9372c66") };
    let healing = (!evidence.faults.is_empty() || run.healed_ms.is_none()).then_some(healing);
    if let Some((name, colour)) = healing {
        let time = (run.faults_ended_ms as f64, run.healed_ms.unwrap_or(run.calls_ended_ms) as f64);
        chart.bar(time, (0.0, LANE * run.nodes.len() as f64), colour, name);
    }
    for (n, check) in violated.iter().enumerate() {
        let y = LANE * ((run.nodes.len() + n) as f64 + 0.5);
        chart.label(y, check.name.split('_').next().unwrap_or_default());
        chart.rule(y + LANE / 2.0);
        match check.at_ms {
            Some(ms) => chart.caption(ms, y, &format!("✕ violated at {}", seconds(ms as u64))),
            None => chart.caption(0.0, y, "✕ violated, at no single moment"),
        }
    }
    for (n, id) in run.nodes.iter().enumerate() {
        let (y, mut rows) = (LANE * n as f64, [0; 3]);
        chart.label(y + LANE / 2.0, id);
        chart.rule(y + LANE);
        for fault in evidence.faults.iter().filter(|fault| fault.nodes.contains(id)) {
            let row = rows.iter().position(|busy_until| *busy_until <= fault.from_ms).unwrap_or(2);
            rows[row] = fault.to_ms;
            chart.bar(
                (fault.from_ms as f64, fault.to_ms as f64),
                (y + 2.0 + 7.0 * row as f64, 6.0),
                colour(fault.kind),
                &fault.says,
            );
        }
    }
    let kinds: BTreeMap<_, _> = evidence.faults.iter().map(|fault| (fault.kind, fault.kind.name())).collect();
    let key: Vec<_> = kinds.iter().map(|(kind, name)| (name.as_str(), colour(*kind))).chain(healing).collect();
    chart.finish(if violated.is_empty() { "Faults" } else { "Faults and violations" }, &key)
}

fn latency(findings: &Findings) -> String {
    let series = &findings.figures.series;
    let (mut chart, key) = (banded(findings, 150.0), [("p99", VIOLET), ("p90", SKY), ("p50", BLUE)]);
    let decades = series.iter().filter_map(|interval| interval.p99_ms).fold(10.0, f64::max).log10().ceil();
    let y = |ms: f64| 150.0 * (1.0 - ms.max(1.0).log10() / decades);
    for ms in (0..=decades as i32).map(|power| 10_f64.powi(power)) {
        chart.rule(y(ms));
        chart.label(y(ms), &format!("{ms} ms"));
    }
    for (n, (_, colour)) in key.iter().enumerate() {
        chart.line(series.iter().map(|i| (middle(i), [i.p99_ms, i.p90_ms, i.p50_ms][n].map(y))), colour);
    }
    chart.finish("Latency of answered calls", &key)
}

fn calls(findings: &Findings) -> String {
    let series = &findings.figures.series;
    let key = [
        ("local", GREEN),
        ("leased", BLUE),
        ("resumed", SKY),
        ("cold", VIOLET),
        ("refused", AMBER),
        ("failed or unknown", RED),
    ];
    let counts = |i: &Interval| [i.local, i.leased, i.resumed, i.cold, i.refused, i.failed];
    let most = series.iter().map(|interval| counts(interval).iter().sum()).fold(1, usize::max) as f64;
    let mut chart = scaled(findings, most, "calls");
    for interval in series {
        let mut y = chart.height;
        for (count, (name, colour)) in counts(interval).into_iter().zip(key).filter(|(count, _)| *count > 0) {
            let height = chart.height * count as f64 / most;
            y -= height;
            chart.bar(
                (interval.from_ms as f64, interval.to_ms as f64),
                (y, height),
                colour,
                &format!("{count} {name}"),
            );
        }
    }
    let step_ms = series.first().map_or(0, |interval| interval.to_ms);
    chart.finish(&format!("Calls in each {}", seconds(step_ms)), &key)
}

fn host(findings: &Findings) -> String {
    let samples = findings.evidence.host_during_calls();
    if samples.is_empty() {
        return String::new();
    }
    let mut chart = scaled(findings, 100.0, "%");
    for sample in samples {
        let length_ms = sample.to_ms.saturating_sub(sample.from_ms).max(1);
        let share = sample.waited.unwrap_or(0.0).max(sample.late_ms as f64 / length_ms as f64);
        let (height, colour) = (chart.height * share, if sample.is_overloaded() { AMBER } else { GREY });
        let to_ms = sample.to_ms.min(findings.evidence.run.calls_ended_ms);
        let tip = format!("{:.0} %; timers were up to {} ms late", 100.0 * share, sample.late_ms);
        chart.bar((sample.from_ms as f64, to_ms as f64), (chart.height - height, height), colour, &tip);
    }
    chart.finish("Time in which the host&#39;s processes waited to run", &[("kept up", GREY), ("overloaded", AMBER)])
}

fn memory(findings: &Findings) -> String {
    let series = &findings.figures.series;
    let most = series.iter().map(|interval| interval.memory_mb).fold(1.0, f64::max);
    let (mut chart, key) = (scaled(findings, most, "MB"), [("all containers", BLUE), ("those kept by vetoes", AMBER)]);
    for (n, (_, colour)) in key.iter().enumerate() {
        let height = chart.height;
        chart.line(
            series.iter().map(|i| (middle(i), Some(height * (1.0 - [i.memory_mb, i.vetoed_memory_mb][n] / most)))),
            colour,
        );
    }
    chart.finish("Memory charged (not memory in use)", &key)
}

fn middle(interval: &Interval) -> f64 {
    (interval.from_ms + interval.to_ms) as f64 / 2.0
}

fn containers(findings: &Findings) -> String {
    let all = &findings.lanes;
    let mut lanes: Vec<_> = all.iter().take(MOST_LANES).collect();
    lanes.sort_by_key(|lane| &lane.id);
    let (mut chart, most) = (banded(findings, LANE * lanes.len() as f64), MOST_BARS / lanes.len().max(1));
    for (n, lane) in lanes.iter().enumerate() {
        let y = LANE * n as f64;
        chart.label(
            y + LANE / 2.0,
            &format!("{:.6} {:.10} {}", lane.id.owner.as_str(), lane.action.name(), lane.id.number),
        );
        chart.rule(y + LANE);
        for (fence, lease) in lane.leases.iter().take(most) {
            let colour = if lease.of.has_expired { SKY } else { BLUE };
            chart.bar(
                (lease.from, lease.to),
                (y + 3.0, 5.0),
                colour,
                &format!("lease L{} of {}", fence.counter, lease.of.holder),
            );
        }
        for state in lane.states.iter().take(most) {
            let colour = match state.of {
                Lifecycle::Warm => GREEN,
                Lifecycle::Paused => GREY,
                _ => VIOLET,
            };
            chart.bar(
                (state.from, state.to),
                (y + 9.0, 6.0),
                colour,
                &format!("{} of {}: {}", lane.id, lane.action, state.of),
            );
        }
        for round in lane.rounds.iter().take(most) {
            let (end, colour) = ending(&round.of);
            chart.bar(
                (round.from, round.to),
                (y + 16.0, 5.0),
                colour,
                &format!("round {} to {}: {end}", round.of.id.round, word(round.of.kind)),
            );
        }
    }
    let key = [
        ("above: lease", BLUE),
        ("that expired", SKY),
        ("middle: warm", GREEN),
        ("paused", GREY),
        ("changing", VIOLET),
        ("below: round committed", "var(--ink)"),
        ("vetoed", AMBER),
        ("lost warmth", RED),
        ("cancelled", GREY),
    ];
    let is_cut = all.len() > MOST_LANES
        || lanes.iter().any(|lane| lane.leases.len().max(lane.states.len()).max(lane.rounds.len()) > most);
    chart.finish(if is_cut { "Containers (only the first of them, and of their events)" } else { "Containers" }, &key)
}

fn ending(round: &Round) -> (&'static str, &'static str) {
    match round.end {
        Some(IntentEnd::Committed) if round.is_opposed => ("committed against a late veto", RED),
        Some(IntentEnd::Committed) => ("committed", "var(--ink)"),
        Some(IntentEnd::Vetoed { .. }) => ("vetoed", AMBER),
        _ => ("cancelled", GREY),
    }
}

fn tables(evidence: &Evidence, checks: &[Check]) -> String {
    let verdicts = checks.iter().map(|check| {
        vec![
            format!("{}<br><span class=dim>{}</span>", escaped(&check.name), escaped(&check.says)),
            word(check.by),
            format!("<span class='n {}'>{}</span>", word(check.verdict), check.word()),
            escaped(&check.seen),
        ]
    });
    let mut counts = BTreeMap::<_, u64>::new();
    evidence.requests.iter().for_each(|call| *counts.entry((call.outcome, &call.action)).or_default() += 1);
    let outcomes =
        counts.into_iter().map(|((outcome, action), count)| vec![word(outcome), escaped(action), count.to_string()]);
    let faults = evidence.faults.iter().map(|fault| {
        let failed = escaped(fault.failed.as_deref().unwrap_or_default());
        vec![
            seconds(fault.from_ms),
            seconds(fault.to_ms),
            format!("{} <span class=inconclusive>{failed}</span>", escaped(&fault.says)),
        ]
    });
    format!(
        "<h2>Promises</h2><div class=promises>{}</div><h2>Calls</h2>{}<h2>Faults</h2>{}",
        table(&["promise", "by", "verdict", "what it rests on"], verdicts),
        table(&["outcome", "action", "calls"], outcomes),
        table(&["from", "to", "what"], faults)
    )
}
