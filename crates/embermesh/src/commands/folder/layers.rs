//! Cuts a folder's entries into the layers of a bundle.
//!
//! A run of entries that is too large is split before its shallowest entry; among equals, the hash of the name decides.
//! So names decide where the cuts are, and a changed, new or removed file moves none that is not next to it.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use embermesh_types::bundle::{Layer, Manifest, Piece};
use serde::{Deserialize, Serialize};

use super::{Entry, Form};
use crate::commands::bundle::{TAR_BLOCK_BYTES, cut, piece_of, progress_bar};

/// The most that an edit of a small file sends.
const OWN_BYTES: u64 = 512 << 10;
/// Modules are seldom edited, and larger layers keep the manifest small.
const MODULES_BYTES: u64 = 2 << 20;
/// A file system's clock may be so coarse that a file can change again within this time, and keep its stamp.
const SETTLED_S: i64 = 2;

/// What earlier commands have learned, by the fingerprints of the layers' entries.
pub(super) type Memo = HashMap<u64, Facts>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Facts {
    zip_bytes: Option<u64>,
    layer: Option<Layer>,
}

pub(super) struct Layers {
    entries: Arc<Vec<Entry>>,
    runs: Vec<(Range<usize>, Facts)>,
    began_s: i64,
}

/// Reads the pieces from the files again.
pub(super) struct Pieces {
    entries: Arc<Vec<Entry>>,
    places: HashMap<Piece, (Range<usize>, Part)>,
}

/// What a piece has of its layer.
enum Part {
    Whole,
    /// A large file's header is apart, so that its data has the same pieces under another name.
    Header,
    Data(Range<u64>),
}

impl Layers {
    pub(super) fn new(entries: Vec<Entry>, mut memo: Memo) -> Self {
        let mut facts = |run: Range<usize>| memo.remove(&Entry::fingerprint(&entries[run])).unwrap_or_default();
        let runs = runs(&entries).into_iter().map(|run| (run.clone(), facts(run))).collect();
        let began_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed();
        Self { entries: Arc::new(entries), runs, began_s }
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Compresses only as many new layers as it takes to know.
    pub(super) fn zip_exceeds(&mut self, most_bytes: u64) -> io::Result<bool> {
        let mut sum: u64 = self.runs.iter().filter_map(|(_, facts)| facts.zip_bytes).sum();
        for (run, facts) in self.runs.iter_mut().filter(|(_, facts)| facts.zip_bytes.is_none()) {
            if sum > most_bytes {
                break;
            }
            let sizes = self.entries[run.clone()].iter().map(|entry| entry.zip_bytes(most_bytes));
            sum += *facts.zip_bytes.insert(sizes.sum::<io::Result<_>>()?);
        }
        Ok(sum > most_bytes)
    }

    /// Reads only the new layers.
    pub(super) fn hash(&mut self) -> io::Result<(Manifest, Pieces)> {
        let new = self.runs.iter().filter(|(_, facts)| facts.layer.is_none());
        let bar = progress_bar("reading", new.flat_map(|(run, _)| &self.entries[run.clone()]).map(tar_bytes).sum());
        let (mut manifest, mut places) = (Manifest::default(), HashMap::new());
        for (run, facts) in &mut self.runs {
            let entries = &self.entries[run.clone()];
            let parts = Part::all_of(entries);
            let layer = facts.layer.take().map(Ok).unwrap_or_else(|| {
                let piece = |part: &Part| part.read(entries).map(|bytes| piece_of(&bytes));
                let pieces = parts.iter().map(|part| piece(part).inspect(|piece| bar.inc(piece.bytes)));
                let layer = pieces.collect::<io::Result<_>>().map(Layer);
                check_unchanged(entries).and(layer)
            })?;
            places.extend(layer.0.iter().cloned().zip(parts.into_iter().map(|part| (run.clone(), part))));
            manifest.layers.push(facts.layer.insert(layer).clone());
        }
        Ok((manifest, Pieces { entries: self.entries.clone(), places }))
    }

    pub(super) fn memo(self) -> Memo {
        let is_fresh = |entry: &Entry| {
            matches!(entry.form, Form::File { changed_s, .. } if changed_s + SETTLED_S >= self.began_s)
                && !entry.root.has_modules()
        };
        let facts = self.runs.into_iter().map(|(run, facts)| {
            let entries = &self.entries[run];
            let layer = facts.layer.filter(|_| !entries.iter().any(is_fresh));
            (Entry::fingerprint(entries), Facts { layer, ..facts })
        });
        facts.collect()
    }
}

impl Pieces {
    pub(super) fn read(&self, piece: &Piece) -> io::Result<Vec<u8>> {
        let (run, part) = &self.places[piece];
        let entries = &self.entries[run.clone()];
        match part.read(entries) {
            Ok(bytes) if piece_of(&bytes) == *piece => Ok(bytes),
            other => check_unchanged(entries).and(other).and(Err(changed(&entries[0]))),
        }
    }
}

impl Part {
    fn all_of(entries: &[Entry]) -> Vec<Self> {
        match entries {
            [file] if file.bytes > MODULES_BYTES => {
                [Self::Header].into_iter().chain(cut(0..file.bytes).map(Self::Data)).collect()
            }
            _ => vec![Self::Whole],
        }
    }

    fn read(&self, entries: &[Entry]) -> io::Result<Vec<u8>> {
        match self {
            Self::Header => entries[0].tar_header(),
            Self::Data(range) => entries[0].tar_data(range.clone()),
            Self::Whole => entries.iter().try_fold(Vec::new(), |mut tar, entry| {
                tar.extend(entry.tar_header()?);
                tar.extend(entry.tar_data(0..entry.bytes)?);
                Ok(tar)
            }),
        }
    }
}

fn runs(entries: &[Entry]) -> Vec<Range<usize>> {
    let rank = |entry: &Entry| {
        (entry.depth(), blake3::hash(entry.name.as_bytes()).as_bytes().first_chunk().copied().map(u32::from_le_bytes))
    };
    let ranks = Vec::from_iter(entries.iter().map(rank));
    let (mut runs, mut open) = (Vec::new(), Vec::from_iter(Some(0..entries.len())));
    while let Some(run) = open.pop() {
        match (run.start + 1..run.end).min_by_key(|at| ranks[*at]) {
            Some(at) if !fit_one_layer(&entries[run.clone()]) => open.extend([at..run.end, run.start..at]),
            _ => runs.push(run),
        }
    }
    runs
}

fn fit_one_layer(entries: &[Entry]) -> bool {
    let bytes: u64 = entries.iter().map(tar_bytes).sum();
    bytes <= OWN_BYTES || bytes <= MODULES_BYTES && entries.iter().all(Entry::is_module)
}

/// At least what the entry takes in a tar archive.
fn tar_bytes(entry: &Entry) -> u64 {
    let with_header = |bytes: u64| TAR_BLOCK_BYTES + bytes.next_multiple_of(TAR_BLOCK_BYTES);
    // A name that does not fit the header is an entry of its own.
    let of_name = |bytes: usize| if bytes < 100 { 0 } else { with_header(bytes as u64 + 1) };
    let target = if let Form::Link { target } = &entry.form { target.as_os_str().len() } else { 0 };
    of_name(entry.name.len()) + of_name(target) + with_header(entry.bytes)
}

fn check_unchanged(entries: &[Entry]) -> io::Result<()> {
    entries.iter().find(|entry| entry.has_changed()).map(changed).map_or(Ok(()), Err)
}

fn changed(entry: &Entry) -> io::Error {
    io::Error::other(format!(
        "`{}` has changed while it was being packed or sent: repeat the command, or leave it out with --exclude",
        entry.path().display()
    ))
}
