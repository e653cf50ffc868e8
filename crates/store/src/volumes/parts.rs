//! A volume's files on their way to or from a backup or another node's snapshot: parts with pieces, and then with the listing.

use std::io;

use bytes::Bytes;
use embermesh_proto::v1::VolumePart;
use prost::Message as _;

use super::listing::{Listing, MAX_LISTING_BYTES, PIECE_BYTES};
use super::spool::damaged;

const LISTING_PART_BYTES: usize = 2 << 20;

#[derive(Debug, Default)]
pub struct PartReader {
    listing: Vec<u8>,
    has_ended: bool,
}

pub fn part_of_pieces(pieces: Vec<Bytes>) -> Bytes {
    VolumePart { pieces, ..VolumePart::default() }.encode_to_vec().into()
}

/// Each with whether it is the last.
pub fn parts_of_listing(listing: &Listing) -> Vec<(Bytes, bool)> {
    let mut rest = listing.encode();
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let listing = rest.split_to(rest.len().min(LISTING_PART_BYTES));
        let is_last = rest.is_empty();
        parts.push((VolumePart { pieces: Vec::new(), listing, is_last }.encode_to_vec().into(), is_last));
    }
    parts
}

impl PartReader {
    /// Returns the part's pieces.
    pub fn read(&mut self, part: Bytes) -> io::Result<Vec<Bytes>> {
        let VolumePart { pieces, listing, is_last } = VolumePart::decode(part)?;
        if self.listing.len() + listing.len() > MAX_LISTING_BYTES || pieces.iter().any(|it| it.len() > PIECE_BYTES) {
            return Err(damaged());
        }
        self.listing.extend_from_slice(&listing);
        self.has_ended = is_last;
        Ok(pieces)
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub fn into_listing(self) -> io::Result<Listing> {
        if self.has_ended { Listing::decode(self.listing) } else { Err(io::Error::other("its last part is missing")) }
    }
}
