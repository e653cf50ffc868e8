//! The runs of a sweep side by side: one table, and a plot of each figure with its spread.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::iter::once;
use std::path::Path;

use serde::Serialize;

use crate::evidence::{self, ReportError};
use crate::figures::{Figure, percentile, short};
use crate::page::{self, escaped};

pub const PAGE: &str = "sweep.html";
/// A plot shows single runs up to this number for each variant.
const MOST_DOTS: usize = 50;

#[derive(Debug, Serialize)]
pub struct Experiment {
    pub keys: Vec<String>,
    pub variants: Vec<Variant>,
}

#[derive(Debug, Serialize)]
pub struct Variant {
    /// One for each key.
    pub values: Vec<String>,
    pub trials: Vec<Trial>,
}

/// One run.
#[derive(Debug, Serialize)]
pub struct Trial {
    pub seed: u64,
    pub violated: Vec<String>,
    pub figures: Vec<Figure>,
    /// Its folder inside the sweep's, if that was kept.
    pub report: Option<String>,
}

impl Experiment {
    pub fn heads(&self) -> Vec<String> {
        once(self.keys.join(", ")).chain(self.variants.iter().map(Variant::label)).collect()
    }

    /// Broken promises, and then each figure's median and range.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let row = |name: &str, cell: &dyn Fn(&Variant) -> String| {
            once(name.to_owned()).chain(self.variants.iter().map(cell)).collect()
        };
        let broken = |variant: &Variant| {
            format!(
                "{} of {}",
                variant.trials.iter().filter(|trial| !trial.violated.is_empty()).count(),
                variant.trials.len()
            )
        };
        once(row("broken runs", &broken))
            .chain(self.names().map(|name| row(name, &|variant| variant.spread(name))))
            .collect()
    }

    /// Each broken promise with the runs that broke it.
    pub fn failures(&self) -> BTreeMap<&str, Vec<&Trial>> {
        let mut failures = BTreeMap::<_, Vec<_>>::new();
        for trial in self.trials() {
            trial.violated.iter().for_each(|name| failures.entry(name.as_str()).or_default().push(trial));
        }
        failures
    }

    pub fn write(&self, folder: &Path) -> Result<(), ReportError> {
        let heads = self.keys.iter().map(String::as_str).chain(["seed", "violated"]).chain(self.names());
        let mut rows = vec![heads.map(str::to_owned).collect::<Vec<_>>()];
        for Variant { values, trials } in &self.variants {
            for trial in trials {
                let figures =
                    self.names().map(|name| trial.get(name).map(|value| value.to_string()).unwrap_or_default());
                rows.push(
                    values
                        .iter()
                        .cloned()
                        .chain([trial.seed.to_string(), trial.violated.join("; ")])
                        .chain(figures)
                        .collect(),
                );
            }
        }
        evidence::write_csv(&folder.join("sweep.csv"), rows)?;
        evidence::write_json(&folder.join("sweep.json"), self)?;
        evidence::write(&folder.join(PAGE), self.page().as_bytes())
    }

    fn trials(&self) -> impl Iterator<Item = &Trial> {
        self.variants.iter().flat_map(|variant| &variant.trials)
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.trials()
            .find(|trial| !trial.figures.is_empty())
            .into_iter()
            .flat_map(|trial| &trial.figures)
            .map(|figure| figure.name.as_str())
    }

    fn page(&self) -> String {
        let link = |trial: &Trial| {
            trial.report.as_ref().map(|name| format!("<a href='{0}/{1}'>{0}</a> ", escaped(name), crate::report::PAGE))
        };
        let mut body = String::new();
        for (name, trials) in self.failures() {
            let links: String = trials.iter().filter_map(|trial| link(trial)).collect();
            let _ = write!(body, "<p><b class=violated>{} in {} runs</b> {links}", escaped(name), trials.len());
        }
        body += "<p class=dim>A line joins the medians. A box holds the middle half of the runs, and a whisker all of them.</p><div class=plots>";
        body.extend(self.names().filter_map(|name| self.plot(name)));
        body += "</div><h2>Median (least to most)</h2>";
        body += &page::table(&self.heads(), self.rows());
        body += "<h2>Reports</h2><p>";
        body.extend(self.trials().filter_map(link));
        page::page(
            &format!("Sweep over {}", if self.keys.is_empty() { "seeds".to_owned() } else { self.keys.join(", ") }),
            &body,
        )
    }

    /// `None` if the figure is always zero.
    fn plot(&self, name: &str) -> Option<String> {
        let most =
            Some(self.trials().filter_map(|trial| trial.get(name)).fold(0.0, f64::max)).filter(|most| *most > 0.0)?;
        let (y, column) = (|value: f64| 130.0 - 120.0 * value / most, 310.0 / self.variants.len() as f64);
        let (mut svg, mut medians) = (String::new(), String::new());
        for value in [0.0, most / 2.0, most] {
            let _ = write!(
                svg,
                "<path d='M48 {0}H360' stroke='var(--line)'/><text x=42 y={0} dy=4 text-anchor=end>{1}</text>",
                y(value),
                short(Some(value))
            );
        }
        for (n, variant) in self.variants.iter().enumerate() {
            let (x, values) = (50.0 + column * (n as f64 + 0.5), variant.sorted(name));
            for (line, value) in variant.values.iter().enumerate() {
                let _ =
                    write!(svg, "<text x={x:.0} y={} text-anchor=middle>{}</text>", 146 + 13 * line, escaped(value));
            }
            let [Some(low), Some(lower), Some(upper), Some(high)] =
                [0, 25, 75, 100].map(|p| percentile(&values, p).map(y))
            else {
                continue;
            };
            let _ = write!(
                svg,
                "<path d='M{x:.0} {low:.1}V{high:.1}' stroke='#2f6fd0'/><path d='M{x:.0} {lower:.1}V{upper:.1}' stroke='#2f6fd055' stroke-width='18'/>"
            );
            svg.extend(
                values
                    .iter()
                    .filter(|_| values.len() <= MOST_DOTS)
                    .map(|value| format!("<circle cx={x:.0} cy={:.1} r=2 fill='#2f6fd0'/>", y(*value))),
            );
            // Only the last key varies along one line.
            let follows = n > 0
                && !medians.is_empty()
                && variant.values.iter().rev().skip(1).eq(self.variants[n - 1].values.iter().rev().skip(1));
            let _ = write!(medians, "{}{x:.0} {:.1}h-9h18h-9", if follows { 'L' } else { 'M' }, y(median(&values)?));
        }
        Some(format!(
            "<div><h3>{name}</h3><svg viewBox='0 0 360 {}' role=img aria-label='{name}'>{svg}<path d='{medians}' fill=none stroke='var(--ink)'/></svg></div>",
            140 + 13 * self.keys.len()
        ))
    }
}

impl Variant {
    fn label(&self) -> String {
        self.values.join(", ")
    }

    fn sorted(&self, name: &str) -> Vec<f64> {
        let mut values: Vec<_> = self.trials.iter().filter_map(|trial| trial.get(name)).collect();
        values.sort_by(f64::total_cmp);
        values
    }

    fn spread(&self, name: &str) -> String {
        let values = self.sorted(name);
        let [middle, least, most] = [median(&values), values.first().copied(), values.last().copied()].map(short);
        let spread = if least == most { middle } else { format!("{middle} ({least} to {most})") };
        match self.trials.len() - values.len() {
            missing @ 1.. if !values.is_empty() => format!("{spread}, {missing} without"),
            _ => spread,
        }
    }
}

impl Trial {
    fn get(&self, name: &str) -> Option<f64> {
        self.figures.iter().find(|figure| figure.name == name)?.value
    }
}

fn median(sorted: &[f64]) -> Option<f64> {
    Some(percentile(sorted, 50)?.midpoint(sorted[sorted.len() / 2]))
}
