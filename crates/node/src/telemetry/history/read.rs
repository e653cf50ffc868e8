//! Reads one node's history and maps its timestamps to the host's clock.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::Path;

use embermesh_core::history::{Fact, Record};
use embermesh_core::{Epoch, NodeId};

use super::{Header, HistoryError, Line, MARK, VERSION};

/// A time on a host's monotonic clock, in microseconds since the given boot.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    pub(super) boot: usize,
    us: u64,
}

/// The host boots that headers mention.
#[derive(Debug, Default)]
pub(super) struct Boots(Vec<Boot>);

#[derive(Debug)]
struct Boot {
    id: String,
    /// The wall-clock boot time according to the latest header. The clock may have been set since the first.
    began_unix_us: u64,
    latest_us: u64,
}

impl Boots {
    /// When the header was written. Falls back to the wall clock if the header names no boot.
    fn moment(&mut self, header: &Header) -> Moment {
        let us = if header.boot.is_empty() { header.wall_us } else { header.steady_us };
        let began_unix_us = header.wall_us.saturating_sub(us);
        let boot = self.0.iter().position(|boot| boot.id == header.boot).unwrap_or_else(|| {
            self.0.push(Boot { id: header.boot.clone(), began_unix_us, latest_us: us });
            self.0.len() - 1
        });
        let known = &mut self.0[boot];
        if known.latest_us <= us {
            (known.latest_us, known.began_unix_us) = (us, began_unix_us);
        }
        Moment { boot, us }
    }

    /// Converts to wall-clock time. Call this after all headers are read.
    pub(super) fn unix_us(&self, moment: Moment) -> u64 {
        self.0[moment.boot].began_unix_us.saturating_add(moment.us)
    }
}

/// Returns the records of one file in chronological order with their times, and whether the last incarnation closed the
/// file cleanly.
pub(super) fn read(path: &Path, boots: &mut Boots) -> Result<(Vec<(Moment, Record)>, bool), HistoryError> {
    let unreadable = |source| HistoryError::Read { path: path.to_owned(), source };
    let mut records = Vec::new();
    let mut header: Option<(Moment, Header)> = None;
    // The first record after the last header.
    let mut tied = 0;
    // Records written by this incarnation minus records read. A change means a gap, which `missing` keeps.
    let mut behind = 0;
    let mut missing = None;
    let mut whole = true;
    for (n, text) in BufReader::new(File::open(path).map_err(unreadable)?).split(b'\n').enumerate() {
        let text = text.map_err(unreadable)?;
        let text = text.strip_prefix(MARK).filter(|_| n == 0).unwrap_or(&text).trim_ascii();
        // An editor may add blank lines. They are not torn writes.
        if text.is_empty() {
            continue;
        }
        // Trying the usual kind first spares serde a copy of the line.
        let line = match serde_json::from_slice(text).map(Line::Record).or_else(|_| serde_json::from_slice(text)) {
            Ok(line) => line,
            // A torn line from a killed node. The next line belongs to a new incarnation.
            Err(error) if error.is_eof() && whole => {
                whole = false;
                continue;
            }
            Err(source) => return Err(HistoryError::Line { path: path.to_owned(), line: n + 1, source }),
        };
        if !std::mem::replace(&mut whole, true) && !matches!(line, Line::Header(_)) {
            return Err(HistoryError::Torn { path: path.to_owned(), line: n });
        }
        match line {
            Line::Header(new) if new.embermesh_history != VERSION => {
                return Err(HistoryError::Version { path: path.to_owned(), version: new.embermesh_history });
            }
            Line::Header(new) => {
                let lags = new.written as i64 - records.len() as i64;
                // A missing start of the first incarnation is reported below.
                if new.written > 0 && header.is_some() && lags != behind {
                    missing.get_or_insert_with(|| HistoryError::Missing { path: path.to_owned(), line: n + 1 });
                }
                behind = lags;
                let new = (boots.moment(&new), new);
                if let Some(old) = &header {
                    bend(&mut records[tied..], old, &new);
                }
                (tied, header) = (records.len(), Some(new));
            }
            Line::Record(record) => {
                let Some((written, header)) = &header else {
                    return Err(HistoryError::NoHeader { path: path.to_owned() });
                };
                // A record that was written late may predate its header.
                let us = written.us.saturating_add(record.at.0).saturating_sub(header.at.0);
                records.push((Moment { us, ..*written }, record));
            }
        }
    }
    let Some((_, last)) = header else { return Err(HistoryError::Empty { path: path.to_owned() }) };
    if let Some((node, epoch)) = headless(&records) {
        return Err(HistoryError::Headless { path: path.to_owned(), node, epoch: epoch.0 });
    }
    if let Some(missing) = missing {
        return Err(missing);
    }
    if records.is_empty() && behind > 0 {
        return Err(HistoryError::Missing { path: path.to_owned(), line: 1 });
    }
    // A record from outside the steps goes by its time, and at an equal time stays behind the steps written before it.
    let mut latest = (Epoch(0), 0);
    let mut keyed: Vec<_> = records
        .into_iter()
        .map(|(moment, record)| {
            latest = latest.max((record.epoch, record.step));
            ((record.epoch, record.at, if record.step > 0 { record.step } else { latest.1 }), (moment, record))
        })
        .collect();
    keyed.sort_by_key(|(key, _)| *key);
    let records = keyed.into_iter().map(|(_, timed)| timed).collect();
    Ok((records, whole && last.ended))
}

/// Finds an incarnation without a `Began` record. Headers repeat, so a truncated file may still start with one. That
/// incarnation would then go unchecked.
fn headless(records: &[(Moment, Record)]) -> Option<(NodeId, Epoch)> {
    let incarnation = |record: &Record| (record.node.clone(), record.epoch);
    let began = records.iter().filter(|(_, record)| matches!(record.what, Fact::Began(_)));
    let began: BTreeSet<_> = began.map(|(_, record)| incarnation(record)).collect();
    let stepped = records.iter().filter(|(_, record)| record.step > 0 || began.is_empty());
    stepped.map(|(_, record)| incarnation(record)).find(|incarnation| !began.contains(incarnation))
}

/// Corrects the records between two headers of one incarnation for the drift of the node's clock.
fn bend(records: &mut [(Moment, Record)], (written, from): &(Moment, Header), (again, to): &(Moment, Header)) {
    let (shown, real) = (to.at.since(from.at), again.us.saturating_sub(written.us));
    // An implausible clock rate means a new incarnation, whose clock restarts.
    if written.boot != again.boot || shown == 0 || real > shown.saturating_mul(5) / 2 || real < shown / 2 {
        return;
    }
    for (moment, record) in records {
        moment.us = written.us.saturating_add(record.at.since(from.at).saturating_mul(real) / shown);
    }
}
