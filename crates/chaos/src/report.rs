//! The folder of a run's report: created before the run, judged after it, then kept or removed.

use std::io;
use std::path::{Path, PathBuf};

use embermesh_node::telemetry::history::{self, HistoryError};
use tempfile::TempDir;

use crate::caveats::{self, Caveat};
use crate::checks::{self, Check};
use crate::counterexample::Story;
use crate::evidence::{self, Evidence, ReportError, Stage};
use crate::figures::Figures;
use crate::lanes::{self, Lane};
use crate::timeline;

pub const CAVEATS: &str = "caveats.json";
pub const CHECKS: &str = "checks.json";
pub const FIGURES: &str = "figures.json";
pub const PAGE: &str = "timeline.html";

/// All that follows from a folder's evidence. The same folder always gives the same findings.
#[derive(Debug)]
pub struct Findings {
    pub evidence: Evidence,
    pub checks: Vec<Check>,
    pub caveats: Vec<Caveat>,
    pub figures: Figures,
    pub(crate) lanes: Vec<Lane>,
}

/// Why nothing could be judged.
#[derive(Debug, thiserror::Error)]
pub enum JudgeError {
    #[error(transparent)]
    Report(#[from] ReportError),
    #[error(transparent)]
    History(#[from] HistoryError),
    #[error(
        "{path} lacks its end, but its agent was not killed: the file was cut off when it was written; make a new run"
    )]
    CutOff { path: PathBuf },
}

impl Findings {
    pub fn of(folder: &Path) -> Result<Self, JudgeError> {
        let evidence = Evidence::read(folder)?;
        let histories = evidence.histories(folder);
        let judgement = if evidence.run.stage == Stage::RunningMesh {
            let fetched: Vec<_> = histories.iter().filter(|path| path.exists()).cloned().collect();
            history::judge_since(&fetched, evidence.run.began_unix_ms.saturating_mul(1000))?
        } else {
            history::judge(&histories)?
        };
        for (id, path) in evidence.run.nodes.iter().zip(histories) {
            if judgement.unfinished.contains(&path) && !evidence.may_have_been_killed(id) {
                return Err(JudgeError::CutOff { path });
            }
        }
        // Without faults, what follows the duration is only the probes' doing.
        let is_measured = |(us, _): &(u64, _)| {
            !evidence.faults.is_empty() || evidence.ms_at(*us) < evidence.scenario.duration.as_ms() as f64
        };
        let measured = &judgement.records[..judgement.records.partition_point(is_measured)];
        let (story, lanes) =
            (Story { judgement: &judgement, evidence: Some(&evidence) }, lanes::of(&evidence, measured));
        let lost_warmth = lanes::lost_warmth(&lanes);
        let checks = checks::beside(evidence.checks(&story, &lost_warmth), &story);
        let caveats = caveats::of(&evidence, lost_warmth.len());
        let figures = Figures::of(&evidence, measured, &lanes);
        Ok(Self { evidence, checks, caveats, figures, lanes })
    }

    pub fn page(&self) -> String {
        timeline::draw(self)
    }
}

#[derive(Debug)]
pub struct Report {
    folder: PathBuf,
    /// Set when the user named no folder.
    temporary: Option<TempDir>,
}

impl Report {
    /// Creates the named folder, or a temporary one. An existing folder is an error and stays untouched.
    pub fn create(folder: Option<&Path>) -> io::Result<Self> {
        let Some(folder) = folder else {
            let temporary = tempfile::Builder::new().prefix("embermesh-chaos-report-").tempdir()?;
            return Ok(Self { folder: temporary.path().to_owned(), temporary: Some(temporary) });
        };
        std::fs::create_dir(folder)?;
        Ok(Self { folder: folder.canonicalize()?, temporary: None })
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Judges the finished run, and adds verdicts, caveats, figures and the page to the folder.
    pub fn judge(&self) -> Result<Findings, JudgeError> {
        let (findings, path) = (Findings::of(&self.folder)?, |name| self.folder.join(name));
        evidence::write_json(&path(CHECKS), &findings.checks)?;
        evidence::write_json(&path(CAVEATS), &findings.caveats)?;
        evidence::write_json(&path(FIGURES), &findings.figures)?;
        evidence::write_csv(&path("figures.csv"), &findings.figures.totals)?;
        evidence::write_csv(&path("series.csv"), &findings.figures.series)?;
        evidence::write(&path(PAGE), findings.page().as_bytes())?;
        Ok(findings)
    }

    /// Whether any agent was started.
    pub fn has_logs(&self) -> bool {
        self.folder.join(evidence::LOGS).read_dir().is_ok_and(|mut logs| logs.next().is_some())
    }

    /// Removes the folder of a run that did not finish.
    pub fn discard(self) {
        std::fs::remove_dir_all(&self.folder).ok();
    }

    /// Returns the folder if it stays. A named folder always stays, a temporary one only if the run `failed`.
    pub fn keep_if(self, failed: bool) -> Option<PathBuf> {
        match self.temporary {
            None => Some(self.folder),
            Some(temporary) => failed.then(|| temporary.keep()),
        }
    }
}
