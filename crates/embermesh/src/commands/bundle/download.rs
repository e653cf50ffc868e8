//! Fetches a bundle from a node, and checks each piece against its hash.

use std::io;

use bytes::Bytes;
use embermesh_types::bundle::{Manifest, Piece};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hyper::{Method, StatusCode};
use tokio::time::sleep;

use super::{PAUSES, PIECE_PATIENCE, PIECES_AT_ONCE, may_pass, path, piece_of, progress_bar};
use crate::commands::CommandError;
use crate::commands::client::{Answer, Client, ClientError, encoded};

pub(in crate::commands) struct Download<'a> {
    pub(in crate::commands) client: &'a Client,
    pub(in crate::commands) namespace: &'a str,
}

impl Download<'_> {
    pub(in crate::commands) async fn manifest(&self, hash: &str) -> Result<Manifest, ClientError> {
        self.fetch("bundles", hash).await?.parse()
    }

    /// Hands the pieces to `write` in their order.
    pub(in crate::commands) async fn pieces(
        &self,
        pieces: &[&Piece],
        mut write: impl FnMut(&Piece, &[u8]) -> io::Result<()>,
    ) -> Result<(), CommandError> {
        let bar = progress_bar("downloading", pieces.iter().map(|piece| piece.bytes).sum());
        let mut fetching = stream::iter(0..pieces.len()).map(|at| self.piece(pieces[at])).buffered(PIECES_AT_ONCE);
        while let Some((piece, bytes)) = fetching.try_next().await? {
            write(piece, &bytes)?;
            bar.inc(piece.bytes);
        }
        Ok(())
    }

    async fn piece<'p>(&self, piece: &'p Piece) -> Result<(&'p Piece, Bytes), ClientError> {
        let bytes = self.fetch("pieces", &piece.hash).await?.body;
        if piece_of(&bytes) != *piece {
            let detail = format!("a damaged piece ({}): try again, or ask another node", piece.hash);
            return Err(ClientError::Malformed { base: String::new(), detail });
        }
        Ok((piece, bytes))
    }

    async fn fetch(&self, route: &str, hash: &str) -> Result<Answer, ClientError> {
        let (path, mut pauses) = (path(self.namespace, &format!("{route}/{}", encoded(hash))), PAUSES.iter());
        loop {
            let answer = self.client.send(Method::GET, &path, None::<&()>, PIECE_PATIENCE + self.client.deadline());
            match (answer.await.and_then(Answer::ok), pauses.next()) {
                // The node has asked its peers already.
                (Err(error), _) if error.status() == Some(StatusCode::SERVICE_UNAVAILABLE) => return Err(error),
                (Err(error), Some(pause)) if may_pass(&error) => sleep(*pause).await,
                (ended, _) => return ended,
            }
        }
    }
}
