//! Carries the bundles of code and images through a backup. They stand before the first action that needs them.

use std::collections::HashSet;
use std::io::Write;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use embermesh_types::bundle::Piece;
use embermesh_types::json::Json;
use embermesh_types::service::Service;
use serde::Deserialize;

use super::file::{Body, Line};
use crate::commands::CommandError;
use crate::commands::bundle::Download;

/// What a backup has so far. Each piece is written once, however many actions share it.
#[derive(Default)]
pub(super) struct Written {
    bundles: HashSet<String>,
    pieces: HashSet<Piece>,
}

impl Written {
    pub(super) async fn add(
        &mut self,
        body: &Body,
        from: Download<'_>,
        to: &mut impl Write,
    ) -> Result<(), CommandError> {
        for hash in named_by(body) {
            if self.bundles.contains(&hash) {
                continue;
            }
            let (manifest, mut seen) = (from.manifest(&hash).await?, HashSet::new());
            let new =
                Vec::from_iter(manifest.pieces().filter(|piece| !self.pieces.contains(piece) && seen.insert(*piece)));
            let write = |piece: &Piece, bytes: &[u8]| {
                self.pieces.insert(piece.clone());
                Line::Piece(BASE64_STANDARD.encode(bytes)).write(to)
            };
            from.pieces(&new, write).await?;
            self.bundles.insert(hash.clone());
            Line::Bundle { hash, manifest }.write(to)?;
        }
        Ok(())
    }
}

/// The hashes of an entity's bundles.
pub(super) fn named_by(body: &Body) -> Vec<String> {
    #[derive(Deserialize)]
    struct Exec {
        bundle: Option<String>,
        image_bundle: Option<String>,
        service: Option<Service>,
    }
    let exec = body.get("exec").and_then(Json::read::<Exec>);
    let Some(Exec { bundle, image_bundle, service }) = exec else { return Vec::new() };
    let stack = service.and_then(|service| service.stack);
    let of_stack = stack.iter().flat_map(|stack| stack.bundles()).map(|bundle| bundle.hash.clone());
    bundle.into_iter().chain(image_bundle).chain(of_stack).collect()
}
