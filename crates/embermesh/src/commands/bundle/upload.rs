//! Announces a bundle, and sends the pieces that the node lacks. After a failure it announces the bundle again, so it
//! goes on wherever the node, or another one, stands.

use std::collections::HashSet;
use std::io::{self, Write as _};

use embermesh_types::bundle::{Manifest, Piece, Upload};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hyper::StatusCode;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{Bundle, PAUSES, PIECE_PATIENCE, PIECES_AT_ONCE, may_pass, path, progress_bar};
use crate::commands::CommandError;
use crate::commands::client::{Client, ClientError};
use crate::commands::output::{Output, human_bytes};

const MOST_RESENDS: usize = 2;

struct Transfer<'a> {
    bundle: &'a Bundle,
    client: &'a Client,
    namespace: &'a str,
    sent_bytes: u64,
    /// The pieces that have arrived. Only a new one counts as progress, so the attempts are bounded.
    arrived: HashSet<&'a Piece>,
}

impl Bundle {
    /// Returns the bundle's hash.
    pub(in crate::commands) async fn upload(
        &self,
        client: &Client,
        namespace: &str,
        output: &mut Output<'_>,
    ) -> Result<String, CommandError> {
        let mut transfer = Transfer { bundle: self, client, namespace, sent_bytes: 0, arrived: HashSet::new() };
        let mut pauses = PAUSES.iter();
        let hash = loop {
            let before = transfer.arrived.len();
            let error = match transfer.attempt().await {
                // A 404 comes from a node that does not know the announcement.
                Err(CommandError::Client(error))
                    if may_pass(&error) || error.status() == Some(StatusCode::NOT_FOUND) =>
                {
                    error
                }
                ended => break ended?,
            };
            if transfer.arrived.len() > before {
                pauses = PAUSES.iter();
            }
            let Some(pause) = pauses.next() else {
                return Err(CommandError::Hinted(error, "repeat the command: the upload goes on from here".to_owned()));
            };
            output.remark(&format!("note: {error}; trying again"));
            sleep(*pause).await;
        };
        let [sent, all] = [transfer.sent_bytes.min(self.manifest.bytes()), self.manifest.bytes()].map(human_bytes);
        output.remark(&format!("sent {sent} of {all}"));
        Ok(hash)
    }

    async fn send<'a>(&self, piece: &'a Piece, client: &Client, namespace: &str) -> Result<&'a Piece, CommandError> {
        let (read, wanted) = (self.read.clone(), piece.clone());
        let bytes = spawn_blocking(move || read(&wanted)).await.map_err(io::Error::other).flatten();
        let bytes = bytes.map_err(|error| CommandError::Input(error.to_string()))?;
        let path = path(namespace, &format!("pieces/{}", piece.hash));
        client.put_bytes(&path, bytes.into(), PIECE_PATIENCE + client.deadline()).await?;
        Ok(piece)
    }
}

impl Transfer<'_> {
    async fn attempt(&mut self) -> Result<String, CommandError> {
        let Self { bundle, client, namespace, .. } = *self;
        let Upload { bundle: hash, missing } = self.announce().await?;
        let mut missing: HashSet<_> = missing.into_iter().collect();
        let pieces: Vec<_> = bundle.manifest.pieces().filter(|piece| missing.remove(&piece.hash)).collect();
        let bar = progress_bar("uploading", pieces.iter().map(|piece| piece.bytes).sum());
        let mut sending = stream::iter(0..pieces.len())
            .map(|at| bundle.send(pieces[at], client, namespace))
            .buffer_unordered(PIECES_AT_ONCE);
        while let Some(piece) = sending.try_next().await? {
            self.arrived.insert(piece);
            self.sent_bytes += piece.bytes;
            bar.inc(piece.bytes);
        }
        Ok(hash)
    }

    async fn announce(&mut self) -> Result<Upload, CommandError> {
        let manifest = gzip(&self.bundle.manifest).map_err(|error| ClientError::NotSent(error.to_string()))?;
        self.sent_bytes += manifest.len() as u64;
        let patience = PIECE_PATIENCE + self.client.deadline();
        let answer = self.client.post_gzip(&path(self.namespace, "bundles"), manifest.into(), patience).await;
        Ok(answer?.parse()?)
    }
}

/// Repeats an upload with its change if the node lacks pieces, as it does when the peer that had them has died.
pub(in crate::commands) async fn resending<'o, T>(
    output: &mut Output<'o>,
    mut attempt: impl AsyncFnMut(&mut Output<'o>) -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    for _ in 0..MOST_RESENDS {
        match attempt(output).await {
            Err(error) if lacks_pieces(&error) => output.remark("note: the mesh lacks pieces; trying again"),
            ended => return ended,
        }
    }
    attempt(output).await
}

pub(in crate::commands) fn lacks_pieces(error: &CommandError) -> bool {
    matches!(error, CommandError::Client(error) if error.status() == Some(StatusCode::FAILED_DEPENDENCY))
}

fn gzip(manifest: &Manifest) -> io::Result<Vec<u8>> {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    gzip.write_all(&serde_json::to_vec(manifest)?)?;
    gzip.finish()
}
