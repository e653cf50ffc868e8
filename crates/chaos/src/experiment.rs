//! The runs of a sweep side by side: one table, and a page that leads with the figures that differ.

mod page;

use std::collections::BTreeMap;
use std::iter::once;
use std::path::Path;

use serde::Serialize;

use crate::caveats::Cause;
use crate::evidence::{self, ReportError};
use crate::figures::{Figure, percentile, short};

pub const PAGE: &str = "sweep.html";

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
    pub inconclusive: Vec<String>,
    pub caveats: Vec<Cause>,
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
        let runs_with = |variant: &Variant, checks: fn(&Trial) -> &[String]| {
            let count = variant.trials.iter().filter(|trial| !checks(trial).is_empty()).count();
            format!("{count} of {}", variant.trials.len())
        };
        let inconclusive = row("inconclusive runs", &|variant| runs_with(variant, |trial| &trial.inconclusive));
        once(row("broken runs", &|variant| runs_with(variant, |trial| &trial.violated)))
            .chain((!self.doubts().is_empty()).then_some(inconclusive))
            .chain(self.names().map(|name| row(name, &|variant| variant.spread(name, short))))
            .collect()
    }

    /// Each broken promise with the runs that broke it.
    pub fn failures(&self) -> BTreeMap<&str, Vec<&Trial>> {
        self.by_check(|trial| &trial.violated)
    }

    /// Each check with the runs in which it was inconclusive.
    pub fn doubts(&self) -> BTreeMap<&str, Vec<&Trial>> {
        self.by_check(|trial| &trial.inconclusive)
    }

    /// A sentence for each kind of caveat that some runs have.
    pub fn caveats(&self) -> Vec<(Cause, String)> {
        let of = |cause| {
            let count = self.trials().filter(|trial| trial.caveats.contains(&cause)).count();
            let advice = match cause {
                Cause::Assumptions => "their violations need not be bugs",
                Cause::Overload => "differences in time may be the host's doing",
            };
            let says = format!(
                "That holds for {count} of {} runs, so {advice}. A run's report has the details.",
                self.trials().count()
            );
            (count > 0).then_some((cause, says))
        };
        [Cause::Assumptions, Cause::Overload].into_iter().filter_map(of).collect()
    }

    pub fn write(&self, folder: &Path) -> Result<(), ReportError> {
        let heads = self
            .keys
            .iter()
            .map(String::as_str)
            .chain(["seed", "violated"])
            .chain(self.names())
            .chain(["inconclusive"]);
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
                        .chain([trial.inconclusive.join("; ")])
                        .collect(),
                );
            }
        }
        evidence::write_csv(&folder.join("sweep.csv"), rows)?;
        evidence::write_json(&folder.join("sweep.json"), self)?;
        evidence::write(&folder.join(PAGE), page::draw(self).as_bytes())
    }

    fn by_check(&self, checks: fn(&Trial) -> &[String]) -> BTreeMap<&str, Vec<&Trial>> {
        let mut trials = BTreeMap::<_, Vec<_>>::new();
        for trial in self.trials() {
            checks(trial).iter().for_each(|name| trials.entry(name.as_str()).or_default().push(trial));
        }
        trials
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

    fn spread(&self, name: &str, words: impl Fn(Option<f64>) -> String) -> String {
        let values = self.sorted(name);
        let [middle, least, most] = [median(&values), values.first().copied(), values.last().copied()].map(words);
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
