//! Carries a volume's files between its node and packs on this host, with all that a tar would lose.

use std::collections::HashSet;
use std::io;

use embermesh_store::volumes::{Hash, Listing, PIECES_PER_BATCH, Packs, PartReader, part_of_pieces, parts_of_listing};
use embermesh_types::volume::{MAX_PART_BYTES, Transfer};
use hyper::Method;
use serde_json::json;
use tokio::time::Instant;

use super::{PATIENCE, begin, post};
use crate::commands::CommandError;
use crate::commands::client::{Client, encoded};

/// Adds the present files of the volume at `path` to the packs. `known` pieces are there already.
pub(in crate::commands) async fn pull(
    client: &Client,
    path: &str,
    packs: &mut Packs,
    known: &HashSet<Hash>,
) -> Result<Listing, CommandError> {
    let path = begin(client, path, "pull").await?;
    for hashes in Vec::from_iter(known.iter().flatten().copied()).chunks(MAX_PART_BYTES as usize) {
        client.put_bytes(&path, hashes.to_vec().into(), PATIENCE).await?;
    }
    let mut reader = PartReader::default();
    let mut deadline = Instant::now() + PATIENCE;
    let mut number = 0;
    while !reader.has_ended() {
        let part = client.send(Method::GET, &format!("{path}?part={number}"), None::<&()>, PATIENCE).await?.ok()?.body;
        if !part.is_empty() {
            deadline = Instant::now() + PATIENCE;
        } else if Instant::now() > deadline {
            return Err(CommandError::Unavailable("its node sends nothing: see that node's log".to_owned()));
        }
        for piece in reader.read(part).map_err(unreadable)? {
            packs.add(&piece).map_err(|error| CommandError::Input(format!("the files can't be written: {error}")))?;
        }
        number += 1;
    }
    reader.into_listing().map_err(unreadable)
}

/// Replaces the files of the volume at `path`. Its service starts with its next request. With `force`, the earlier files need no snapshot.
pub(in crate::commands) async fn push(
    client: &Client,
    path: &str,
    listing: &Listing,
    force: bool,
    mut read: impl FnMut(&Hash) -> io::Result<bytes::Bytes>,
) -> Result<(), CommandError> {
    let Transfer { transfer } =
        post(client, &format!("{path}/fill?pieces=true&force={force}"), json!({})).await?.parse()?;
    let path = format!("{path}/fill/{}", encoded(&transfer));
    let mut seen = HashSet::new();
    let hashes = Vec::from_iter(listing.hashes().filter(|hash| seen.insert(*hash)));
    let of_pieces =
        |batch: &[&Hash]| batch.iter().map(|hash| read(hash)).collect::<io::Result<_>>().map(part_of_pieces);
    let of_listing = parts_of_listing(listing).into_iter().map(|(part, _)| Ok(part));
    let mut offset = 0;
    for part in hashes.chunks(PIECES_PER_BATCH).map(of_pieces).chain(of_listing) {
        let part = part.map_err(|error| CommandError::Input(error.to_string()))?;
        let bytes = part.len();
        client.put_bytes(&format!("{path}?offset={offset}"), part, PATIENCE).await?;
        offset += bytes;
    }
    post(client, &format!("{path}?check=false"), json!({})).await.map(drop)
}

fn unreadable(error: io::Error) -> CommandError {
    CommandError::Unavailable(format!("its node has sent something unreadable ({error}): check its version"))
}
