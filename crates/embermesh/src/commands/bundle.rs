//! The command's side of a [bundle](embermesh_types::bundle). Pieces are read when they are sent, so only a few are in
//! memory.

mod download;
#[cfg(test)]
mod tests;
mod upload;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Seek as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use embermesh_types::bundle::{Layer, MAX_PIECE_BYTES, Manifest, Piece};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::Value;

pub(super) use self::download::Download;
pub(super) use self::upload::{lacks_pieces, resending};
use crate::commands::client::{ClientError, encoded};

pub(super) const TAR_BLOCK_BYTES: u64 = 512;
const PIECES_AT_ONCE: usize = 4;
/// Enough for so many pieces at 0.5 Mbit/s.
const PIECE_PATIENCE: Duration = Duration::from_mins(5);
/// The pauses after failures in a row. They outlast a node's restart.
const PAUSES: [Duration; 5] = [
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
];
/// Enough for the largest bundle to reach another node at 1 Mbit/s. The nodes end a transfer that stalls.
pub(super) const TRANSFER: Duration = Duration::from_hours(36);
/// An entry of a tar file with more than this is a layer by itself.
const SMALL_BYTES: u64 = 64 << 10;

type ReadPiece = dyn Fn(&Piece) -> io::Result<Vec<u8>> + Send + Sync;

#[derive(Clone)]
pub(super) struct Bundle {
    manifest: Arc<Manifest>,
    read: Arc<ReadPiece>,
}

impl Bundle {
    pub(super) fn new(
        manifest: Manifest,
        read: impl Fn(&Piece) -> io::Result<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        Self { manifest: Arc::new(manifest), read: Arc::new(read) }
    }

    /// Keeps the bytes of a plain tar file, which must not change afterwards.
    pub(super) fn of_tar(file: File) -> io::Result<Self> {
        let (mut manifest, mut offsets) = (Manifest::default(), HashMap::new());
        for parts in layers_of_tar(&file)? {
            let mut layer = Layer::default();
            for range in parts.into_iter().flat_map(cut) {
                let piece = piece_of(&read_range(&file, range.clone())?);
                offsets.insert(piece.clone(), range);
                layer.0.push(piece);
            }
            manifest.layers.push(layer);
        }
        Ok(Self::new(manifest, move |piece| read_range(&file, offsets[piece].clone())))
    }
}

/// How much longer a node may take to publish an action with this `exec`.
pub(super) fn transfer_time(exec: &Value) -> Duration {
    let has_bundle =
        exec["bundle"].is_string() || exec["image_bundle"].is_string() || exec["service"]["stack"].is_object();
    if has_bundle { TRANSFER } else { Duration::ZERO }
}

/// /tmp is often in memory.
pub(super) fn large_file() -> io::Result<File> {
    match std::env::var_os("TMPDIR") {
        Some(_) => tempfile::tempfile(),
        None => tempfile::tempfile_in("/var/tmp").or_else(|_| tempfile::tempfile()),
    }
}

pub(super) fn piece_of(bytes: &[u8]) -> Piece {
    Piece { hash: blake3::hash(bytes).to_string(), bytes: bytes.len() as u64 }
}

/// Cuts a range of bytes into those of pieces.
pub(super) fn cut(Range { start, end }: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    (start..end).step_by(MAX_PIECE_BYTES as usize).map(move |at| at..end.min(at + MAX_PIECE_BYTES))
}

pub(super) fn read_range(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; (range.end - range.start) as usize];
    file.read_exact_at(&mut bytes, range.start)?;
    Ok(bytes)
}

/// A large entry's header is apart from its data, so that the data has the same pieces under any name and time.
fn layers_of_tar(mut file: &File) -> io::Result<Vec<Vec<Range<u64>>>> {
    file.rewind()?;
    let (mut layers, mut start) = (Vec::<Vec<Range<u64>>>::new(), 0);
    for entry in tar::Archive::new(file).entries_with_seek()? {
        let entry = entry?;
        let data = entry.raw_file_position();
        let end = data + entry.size().next_multiple_of(TAR_BLOCK_BYTES);
        match layers.last_mut().map(Vec::as_mut_slice) {
            _ if entry.size() > SMALL_BYTES => layers.push(vec![start..data, data..end]),
            Some([small]) if end - small.start <= MAX_PIECE_BYTES => small.end = end,
            _ => layers.push(Vec::from_iter(Some(start..end))),
        }
        start = end;
    }
    Ok(layers)
}

fn path(namespace: &str, route: &str) -> String {
    format!("/mesh/v1/namespaces/{}/{route}", encoded(namespace))
}

fn may_pass(error: &ClientError) -> bool {
    matches!(error, ClientError::Connect { .. } | ClientError::Broken { .. } | ClientError::Deadline { .. })
        || error.status().is_some_and(|status| matches!(status.as_u16(), 408 | 429 | 502..=504))
}

/// Drawn on standard error if that is a terminal, until it is dropped.
pub(super) fn progress_bar(doing: &'static str, bytes: u64) -> ProgressBar {
    let template = "{msg} {wide_bar} {decimal_bytes} of {decimal_total_bytes}, {eta} left";
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(bytes).with_style(style).with_message(doing).with_finish(ProgressFinish::AndClear)
}
