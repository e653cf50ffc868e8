//! Draws a sweep's page: broken promises, caveats, the figures that differ, and then all the others.

use std::fmt::Write as _;
use std::iter::once;

use super::{Experiment, Trial, Variant, median};
use crate::figures::names::{GROUPS, Name};
use crate::figures::percentile;
use crate::page::{escaped, page, table, warning};
use crate::report;

/// A plot shows single runs up to this number for each variant.
const MOST_DOTS: usize = 50;
/// Of the variants' names below a plot.
const MOST_LABELS: usize = 8;
/// So many plots lead the page.
const MOST_LEADING: usize = 6;
/// These mostly repeat what the p99 shows, so other figures go before them.
const ECHOES: [&str; 3] = ["p90_ms", "p50_ms", "mean_wait_ms"];
/// Two medians differ if the smaller is at most this share of the larger.
const DIFFERS_BELOW: f64 = 0.9;
/// With fewer runs of a variant, the page warns of chance.
const ENOUGH_RUNS: usize = 3;

pub(super) fn draw(sweep: &Experiment) -> String {
    let reports: String = sweep.trials().filter_map(link).collect();
    let body = format!("{}{}{}<h2>Reports</h2><p>{reports}", verdicts(sweep), plots(sweep), figures(sweep));
    page(
        &format!("Sweep over {}", if sweep.keys.is_empty() { "seeds".to_owned() } else { sweep.keys.join(", ") }),
        &body,
    )
}

fn link(trial: &Trial) -> Option<String> {
    trial.report.as_ref().map(|name| format!("<a href='{0}/{1}'>{0}</a> ", escaped(name), report::PAGE))
}

fn verdicts(sweep: &Experiment) -> String {
    let runs = sweep.trials().count();
    let mut text = String::new();
    for (verdict, checks) in [("inconclusive", sweep.doubts()), ("violated", sweep.failures())] {
        for (name, trials) in checks {
            let links: String = trials.iter().filter_map(|trial| link(trial)).collect();
            let name = escaped(name);
            let _ = write!(
                text,
                "<p><b class={verdict}>{name} was {verdict} in {} of {runs} runs:</b> {links}",
                trials.len()
            );
        }
    }
    if text.is_empty() {
        let _ = write!(text, "<p><b class=held>No promise was violated in {runs} runs.</b>");
    }
    text.extend(sweep.caveats().iter().map(|(cause, says)| warning(cause.title(), says)));
    if sweep.variants.len() > 1 && sweep.variants.iter().any(|variant| variant.trials.len() < ENOUGH_RUNS) {
        text += &warning("There are few runs of each value", "A difference may be chance: give more `--seeds`.");
    }
    text
}

fn plots(sweep: &Experiment) -> String {
    let is_alone = sweep.variants.len() == 1;
    let (mut leading, mut others) = (Vec::new(), Vec::new());
    let mut names = Vec::from_iter(Name::all());
    names.sort_by_key(|name| ECHOES.contains(&name.key));
    for name in names {
        let difference = difference(sweep, name);
        let is_leading = is_alone || difference.is_some();
        let plot = plot(sweep, name, &difference.unwrap_or_default());
        if is_leading { leading.extend(plot) } else { others.extend(plot) }
    }
    let more = leading.split_off(leading.len().min(MOST_LEADING));
    let folded = |title: &str, plots: &[String]| match plots.len() {
        0 => String::new(),
        count => {
            format!("<details><summary>{title} ({count})</summary><div class=plots>{}</div></details>", plots.concat())
        }
    };
    let title = match leading.is_empty() {
        _ if is_alone => "The spread over seeds",
        true => "No figure differs clearly",
        false => "What differs",
    };
    let rule = "A figure differs if two medians are a tenth apart, and their boxes don't overlap.";
    format!(
        "<h2>{title}</h2><p class=dim>A dot is a run, and is red if it violated a promise. A box holds the middle half of \
         the runs, and a line joins the medians. {}</p><div class=plots>{}</div>{}{}",
        if is_alone { "" } else { rule },
        leading.concat(),
        folded(if is_alone { "More figures" } else { "More figures that differ" }, &more),
        folded("Figures without a clear difference", &others)
    )
}

/// The lowest and the highest median in words, if some two variants differ by more than their runs do.
fn difference(sweep: &Experiment, name: &Name) -> Option<String> {
    let quartiles = |variant: &Variant| {
        let values = variant.sorted(name.key);
        Some([percentile(&values, 25)?, median(&values)?, percentile(&values, 75)?])
    };
    let mut all =
        Vec::from_iter(sweep.variants.iter().filter_map(|variant| Some((quartiles(variant)?, variant.label()))));
    all.iter().find(|(low, _)| all.iter().any(|(high, _)| low[2] < high[0] && low[1] <= DIFFERS_BELOW * high[1]))?;
    all.sort_by(|(one, _), (other, _)| one[1].total_cmp(&other[1]));
    let [least, most] = [all.first()?, all.last()?]
        .map(|(quartiles, label)| format!("<b>{}</b> with {}", name.amount(Some(quartiles[1])), escaped(label)));
    Some(format!("{least}, but {most}"))
}

/// `None` if the figure is always zero.
fn plot(sweep: &Experiment, name: &Name, finding: &str) -> Option<String> {
    let Name { key, words } = name;
    let most =
        Some(sweep.trials().filter_map(|trial| trial.get(key)).fold(0.0, f64::max)).filter(|most| *most > 0.0)?;
    let power = 10_f64.powf(most.log10().floor());
    let top = [1.0, 2.0, 4.0, 6.0, 8.0].into_iter().map(|n| n * power).find(|top| *top >= most).unwrap_or(10.0 * power);
    let (y, column) = (|value: f64| 130.0 - 120.0 * value / top, 294.0 / sweep.variants.len() as f64);
    let (mut svg, mut medians) = (String::new(), String::new());
    for value in [0.0, top / 2.0, top] {
        let (y, amount) = (y(value), name.amount(Some(value)));
        let _ = write!(
            svg,
            "<path d='M64 {y}H360' stroke='var(--line)'/><text x=58 y={y} dy=4 text-anchor=end>{amount}</text>"
        );
    }
    for (n, variant) in sweep.variants.iter().enumerate() {
        let (x, values) = (66.0 + column * (n as f64 + 0.5), variant.sorted(key));
        let is_labelled = n.is_multiple_of(sweep.variants.len().div_ceil(MOST_LABELS));
        for (line, value) in variant.values.iter().enumerate().filter(|_| is_labelled) {
            let _ = write!(svg, "<text x={x:.0} y={} text-anchor=middle>{}</text>", 146 + 13 * line, escaped(value));
        }
        let [Some(low), Some(lower), Some(upper), Some(high)] = [0, 25, 75, 100].map(|p| percentile(&values, p).map(y))
        else {
            continue;
        };
        let _ = write!(
            svg,
            "<path d='M{x:.0} {low:.1}V{high:.1}' stroke='#2f6fd0'/><path d='M{x:.0} {lower:.1}V{upper:.1}' stroke='#2f6fd055' stroke-width='18'/>"
        );
        svg.extend(variant.trials.iter().filter(|_| values.len() <= MOST_DOTS).filter_map(|trial| {
            let colour = if trial.violated.is_empty() { "#2f6fd0" } else { "var(--bad)" };
            Some(format!("<circle cx={x:.0} cy={:.1} r=2.5 fill='{colour}'/>", y(trial.get(key)?)))
        }));
        // Only the last key varies along one line.
        let follows = n > 0
            && !medians.is_empty()
            && variant.values.iter().rev().skip(1).eq(sweep.variants[n - 1].values.iter().rev().skip(1));
        let _ = write!(medians, "{}{x:.0} {:.1}h-9h18h-9", if follows { 'L' } else { 'M' }, y(median(&values)?));
    }
    let bottom = 148 + 13 * sweep.keys.len();
    Some(format!(
        "<div><h3 title={key}>{words}</h3><p class=dim>{finding}</p><svg viewBox='0 0 360 {}' role=img aria-label=\"{words}\">{svg}\
         <path d='{medians}' fill=none stroke='var(--ink)'/><text x=213 y={bottom} text-anchor=middle>{}</text></svg></div>",
        bottom + 6,
        escaped(&sweep.keys.join(", "))
    ))
}

fn figures(sweep: &Experiment) -> String {
    let row = |name: &Name| {
        let cells = sweep.variants.iter().map(|variant| variant.spread(name.key, |value| name.amount(value)));
        Vec::from_iter(once(format!("{}<br><code class=dim>{}</code>", name.words, name.key)).chain(cells))
    };
    let groups = GROUPS
        .into_iter()
        .flat_map(|(title, names)| once(vec![format!("<b>{title}</b>")]).chain(names.iter().map(row)));
    let broken = sweep.rows().into_iter().take(1);
    format!("<h2>All figures: median (least to most)</h2>{}", table(&sweep.heads(), broken.chain(groups)))
}

#[test]
fn a_sweep_leads_with_the_figures_that_differ_by_more_than_chance_and_names_them_in_words() {
    use crate::caveats::Cause;
    use crate::figures::Figure;

    let variant = |ttl: &str, heal_ms: f64, starts: f64| {
        let trial = |seed: u64| {
            let figures = [("cold_starts", starts + 10.0 * seed as f64), ("heal_ms", heal_ms + seed as f64)]
                .map(|(name, value)| Figure { name: name.to_owned(), value: Some(value) });
            let caveats = Vec::from_iter((seed == 0).then_some(Cause::Overload));
            Trial {
                seed,
                violated: Vec::new(),
                inconclusive: Vec::new(),
                caveats,
                figures: figures.into(),
                report: None,
            }
        };
        Variant { values: vec![ttl.to_owned()], trials: (0..3).map(trial).collect() }
    };
    let variants = vec![variant("200ms", 19.0, 5.0), variant("5s", 2999.0, 10.0)];
    let page = draw(&Experiment { keys: vec!["protocol.ttl".to_owned()], variants });
    let parts = [
        "The host was overloaded",
        "2 of 6 runs",
        "Time to heal",
        "<b>20 ms</b> with 200ms, but <b>3000 ms</b> with 5s",
        "without a clear difference (1)",
        "Cold starts",
    ];
    assert!(once(Some(0)).chain(parts.map(|part| page.find(part))).is_sorted(), "{page}");
}
