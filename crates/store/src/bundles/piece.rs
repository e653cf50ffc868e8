//! The file of one piece. It is written without a sync, under a name that says so.
//!
//! ```text
//! Missing ──write──► Unsynced (HASH.new) ──sync──► Durable (HASH)
//!                      │ restart   ▲ its hash matches
//!                      └► Doubtful ┘
//! ```
//!
//! A piece that turns out to be damaged is missing again.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use embermesh_types::bundle::Piece;
use parking_lot::Mutex;

use super::room::{Disk, Ledger};
use crate::CodeError;
use crate::code::{io_error, read_chunk};

pub(super) const UNSYNCED: &str = "new";

/// All calls but `piece` and `is_here` block.
#[derive(Debug)]
pub struct PieceFile {
    piece: Piece,
    folder: Arc<Path>,
    /// Held while the file is used.
    state: Mutex<State>,
    /// Follows the state, for those that can't wait for the disk.
    is_here: AtomicBool,
    ledger: Arc<Ledger>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Missing,
    Unsynced,
    /// A power cut may have damaged it.
    Doubtful,
    Durable,
    /// No manifest names it any more.
    Removed,
}

impl PieceFile {
    pub(super) fn new(piece: Piece, folder: Arc<Path>, ledger: Arc<Ledger>) -> Self {
        Self { piece, folder, state: Mutex::new(State::Missing), is_here: AtomicBool::new(false), ledger }
    }

    pub fn piece(&self) -> &Piece {
        &self.piece
    }

    pub fn is_here(&self) -> bool {
        self.is_here.load(Ordering::Relaxed)
    }

    /// Whether the disk has it. Only a doubtful piece is read for that.
    pub fn is_found(&self) -> bool {
        let found = self.with_file(|path, state| match state {
            State::Doubtful => Ok(self.verified(path, state)?.map(drop)),
            _ => Ok((fs::metadata(path)?.len() == self.piece.bytes).then_some(())),
        });
        matches!(found, Ok(Some(())))
    }

    /// The content, if it matches the hash.
    pub fn read(&self) -> Result<Option<Vec<u8>>, CodeError> {
        self.with_file(|path, state| self.verified(path, state))
    }

    pub fn write(&self, chunks: &[Bytes]) -> Result<(), CodeError> {
        if !self.matches(chunks) {
            return Err(CodeError::OtherCode(self.piece.hash.clone()));
        }
        let (mut state, path) = (self.state.lock(), self.path(State::Unsynced));
        if matches!(*state, State::Missing | State::Doubtful) {
            // Others may have taken the room since the manifest came.
            self.ledger.shortage(self.piece.bytes, Disk::at(&self.folder)?).map_or(Ok(()), Err)?;
            File::create(&path)
                .and_then(|mut file| chunks.iter().try_for_each(|chunk| file.write_all(chunk)))
                .inspect_err(|_| self.delete(&mut state, State::Missing))
                .map_err(io_error(&path))?;
            self.set(&mut state, State::Unsynced);
        }
        Ok(())
    }

    pub(super) fn chunk(&self, from: u64, most_bytes: u64) -> Result<Option<Bytes>, CodeError> {
        self.with_file(|path, _| Ok(Some(read_chunk(File::open(path)?, from, most_bytes)?.into())))
    }

    pub(super) fn is_unsynced(&self) -> bool {
        *self.state.lock() == State::Unsynced
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        let state = self.state.lock();
        let file = File::open(self.path(*state))?;
        drop(state);
        file.sync_all()
    }

    pub(super) fn mark_synced(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if *state == State::Unsynced {
            fs::rename(self.path(State::Unsynced), self.path(State::Durable))?;
            *state = State::Durable;
        }
        Ok(())
    }

    pub(super) fn recall(&self, found: State) {
        self.set(&mut self.state.lock(), found);
    }

    pub(super) fn remove(&self) {
        self.delete(&mut self.state.lock(), State::Removed);
    }

    /// `work` returns `None` if it finds the file damaged.
    fn with_file<T>(
        &self,
        work: impl FnOnce(&Path, &mut State) -> io::Result<Option<T>>,
    ) -> Result<Option<T>, CodeError> {
        let mut state = self.state.lock();
        if !self.is_here() {
            return Ok(None);
        }
        let path = self.path(*state);
        match work(&path, &mut state) {
            Ok(None) => {}
            Err(error) if matches!(error.raw_os_error(), Some(nix::libc::ENOENT | nix::libc::EIO)) => {}
            other => return other.map_err(io_error(&path)),
        }
        tracing::warn!(path = %path.display(), "a piece of code is damaged or gone, and will be fetched again");
        self.delete(&mut state, State::Missing);
        self.ledger.losses.fetch_add(1, Ordering::Relaxed);
        Ok(None)
    }

    fn verified(&self, path: &Path, state: &mut State) -> io::Result<Option<Vec<u8>>> {
        let content = read_chunk(File::open(path)?, 0, self.piece.bytes + 1)?;
        if *state == State::Doubtful {
            *state = State::Unsynced;
        }
        Ok(self.matches(&[&content]).then_some(content))
    }

    fn matches(&self, chunks: &[impl AsRef<[u8]>]) -> bool {
        let mut hasher = blake3::Hasher::new();
        for chunk in chunks {
            hasher.update(chunk.as_ref());
        }
        hasher.count() == self.piece.bytes && *hasher.finalize().to_hex() == *self.piece.hash
    }

    fn delete(&self, state: &mut State, next: State) {
        // The next start of the node finds a file that stays.
        fs::remove_file(self.path(*state)).ok();
        self.set(state, next);
    }

    fn set(&self, state: &mut State, next: State) {
        *state = next;
        let is_here = !matches!(next, State::Missing | State::Removed);
        match (self.is_here.swap(is_here, Ordering::Relaxed), is_here) {
            (false, true) => _ = self.ledger.bytes.fetch_add(self.piece.bytes, Ordering::Relaxed),
            (true, false) => _ = self.ledger.bytes.fetch_sub(self.piece.bytes, Ordering::Relaxed),
            _ => {}
        }
    }

    fn path(&self, state: State) -> PathBuf {
        self.folder.join(&self.piece.hash).with_extension(if state == State::Durable { "" } else { UNSYNCED })
    }
}
