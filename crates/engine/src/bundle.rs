//! How an engine reads large code or an image; see [`embermesh_types::bundle`].

use std::io::{self, BufRead, Cursor, Read};
use std::sync::Arc;
use std::{fmt, vec};

use embermesh_types::bundle::{END_OF_ARCHIVE, Manifest, Piece};

/// A bundle whose pieces are on this node.
pub trait Bundle: Send + Sync {
    fn manifest(&self) -> &Manifest;

    /// Blocks, and checks the hash. A damaged piece is removed, so that the node fetches it again.
    fn read(&self, piece: &Piece) -> io::Result<Vec<u8>>;
}

/// Reads a run of pieces, with one of them in memory at a time. Blocks.
#[derive(Debug)]
pub struct Reader {
    bundle: Arc<dyn Bundle>,
    pieces: vec::IntoIter<Piece>,
    current: Cursor<Vec<u8>>,
}

impl Reader {
    pub fn new(bundle: Arc<dyn Bundle>, pieces: Vec<Piece>) -> Self {
        Self { bundle, pieces: pieces.into_iter(), current: Cursor::default() }
    }

    /// The whole bundle as a tar archive.
    pub fn archive(bundle: Arc<dyn Bundle>) -> impl BufRead + Send {
        let pieces = bundle.manifest().pieces().cloned().collect();
        Self::new(bundle, pieces).chain(&END_OF_ARCHIVE[..])
    }
}

impl BufRead for Reader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.current.fill_buf()?.is_empty()
            && let Some(piece) = self.pieces.as_slice().first()
        {
            self.current = Cursor::default();
            self.current = Cursor::new(self.bundle.read(piece)?);
            self.pieces.next();
        }
        self.current.fill_buf()
    }

    fn consume(&mut self, bytes: usize) {
        self.current.consume(bytes);
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.current.read(buffer)
    }
}

impl fmt::Debug for dyn Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a bundle of {} bytes", self.manifest().bytes())
    }
}
