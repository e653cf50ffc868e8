//! Brings large code and images to a start: fetches them, and has the engine unpack or load them.
//!
//! That may take minutes. Each step ends by itself if it stalls, so the start has no deadline of its own meanwhile.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use embermesh_core::input::StartFailure;
use embermesh_core::{Input, Output};
use embermesh_engine::archives::{Archive, ArchiveError, Packed, Unpacked};
use embermesh_engine::bundle::Bundle;
use embermesh_engine::{ContainerSpec, EngineError, UploadedImage};
use embermesh_types::bundle::BundleRef;
use embermesh_types::bundle::{Manifest, Piece};
use tokio::time::timeout;

use super::CodeLoader;
use crate::actions::registry::entity::Action;
use crate::code::Unavailable;
use crate::containers::start::Failure;

/// How often the core hears that a start still waits. One whose bundle is ready sooner keeps its place among the parallel starts.
const REPORT_EVERY: Duration = Duration::from_millis(250);
/// How long a peer may take to send a manifest, where it only refines a guess.
const MEASURE: Duration = Duration::from_secs(2);
const MOST_DAMAGED_PIECES: usize = 64;

impl CodeLoader {
    /// Tells the core how much of the action's bundles this node lacks.
    pub(crate) async fn measure_bundles(&self, action: &Action) {
        for bundle in Vec::from_iter(action.bundles()) {
            let lacking = timeout(MEASURE, self.actions.bundles().lacking_bytes(&action.namespace, &bundle.hash)).await;
            self.report_missing(action, bundle, lacking.ok().flatten().unwrap_or(bundle.bytes));
        }
    }

    /// Puts the action's images and its stack's files into `spec`, and returns its code.
    pub(crate) async fn bring_bundles(
        &self,
        container: u64,
        action: &Action,
        spec: &mut ContainerSpec,
    ) -> Result<Option<Arc<Archive>>, Failure> {
        let mut work = pin!(async {
            spec.upload = self.loaded_image(action).await?;
            if let Some(stack) = spec.service.as_mut().and_then(|service| service.stack.as_mut()) {
                (stack.uploads, stack.files) = self.bundles_of_stack(action).await?;
            }
            self.unpacked_bundle(action).await
        });
        loop {
            if let Ok(archive) = timeout(REPORT_EVERY, &mut work).await {
                self.context.step(Input::CodeArrived { container });
                return archive;
            }
            let abandons = |output: &Output| (*output == Output::AbandonStart { container }).then_some(());
            if self.context.driver().step_and_pick(Input::CodeAwaited { container }, abandons).is_some() {
                return Err((StartFailure::Busy, "the container was given up while its code arrived".to_owned()));
            }
        }
    }

    /// Gives the container its tree while its interpreter starts.
    pub(crate) async fn fill_from_bundle(
        &self,
        action: &Action,
        archive: &Arc<Archive>,
        spec: &ContainerSpec,
    ) -> Result<Unpacked, Failure> {
        let away = |why: String| (StartFailure::Away, why);
        let folder = self.code_folder(&spec.id);
        let folder = folder.ok_or_else(|| away("the container has no folder on the disk of its code".to_owned()))?;
        let (mut filled, prepared) = tokio::join!(folder.fill(archive), self.prepare(spec));
        prepared.map_err(|error| away(error.to_string()))?;
        if matches!(filled, Err(ArchiveError::Changed)) {
            self.unpacked_bundle(action).await?;
            filled = folder.fill(archive).await;
        }
        filled.map_err(not_unpacked)
    }

    pub(super) async fn unpacked_bundle(&self, action: &Action) -> Result<Option<Arc<Archive>>, Failure> {
        let Some((main, bundle)) = action.program().and_then(|it| Some((it.main.clone(), it.bundle.as_ref()?))) else {
            return Ok(None);
        };
        let Some(archives) = &self.archives() else {
            let why =
                "large code can't run from a `noexec` data folder, or with Docker under SELinux: deploy it as an image";
            return Err((StartFailure::Unfit, why.to_owned()));
        };
        let packed =
            &Packed { namespace: action.namespace.clone(), hash: bundle.hash.clone(), kind: action.kind, main };
        let unpack = |pieces| async move { archives.bundle(packed, pieces).await.map(Some).map_err(not_unpacked) };
        self.with_pieces(action, bundle, unpack).await
    }

    pub(crate) async fn loaded_image(&self, action: &Action) -> Result<Option<UploadedImage>, Failure> {
        let Some((bundle, id)) = action.program().and_then(|it| it.image_bundle.as_ref().zip(it.image_id.as_ref()))
        else {
            return Ok(None);
        };
        self.load_image(action, bundle, id).await.map(Some)
    }

    /// Loads the uploaded images of its members, and fetches its files.
    pub(super) async fn bundles_of_stack(
        &self,
        action: &Action,
    ) -> Result<(BTreeMap<String, UploadedImage>, Option<Arc<dyn Bundle>>), Failure> {
        let (mut uploads, mut files) = (BTreeMap::new(), None);
        let Some(stack) = action.stack() else { return Ok((uploads, files)) };
        for (name, member) in &stack.members {
            if let Some(upload) = &member.upload {
                let image = self.load_image(action, &upload.bundle, &upload.id).await;
                uploads
                    .insert(name.clone(), image.map_err(|(failure, why)| (failure, format!("member {name}: {why}")))?);
            }
        }
        if let Some(bundle) = &stack.files {
            files = Some(self.with_pieces(action, bundle, |pieces| ready(Ok(pieces))).await?);
        }
        Ok((uploads, files))
    }

    async fn load_image(&self, action: &Action, bundle: &BundleRef, id: &str) -> Result<UploadedImage, Failure> {
        let load = |pieces| async move {
            let (namespace, hash) = (action.namespace.clone(), bundle.hash.clone());
            let image = UploadedImage { namespace, hash, id: id.to_owned(), bundle: pieces };
            // An engine without images refuses the start, and says what to do.
            let Some(images) = self.engine.images() else { return Ok(image) };
            match images.load_image(&image).await {
                Ok(()) => Ok(image),
                // Another node's Docker may have room for it.
                Err(EngineError::Refused(why)) => Err((StartFailure::Unfit, why)),
                Err(other) => Err((StartFailure::Away, other.to_string())),
            }
        };
        self.with_pieces(action, bundle, load).await
    }

    /// Fetches the bundle for `work`, and does both again if that meets a damaged piece.
    async fn with_pieces<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        action: &Action,
        bundle: &BundleRef,
        work: impl Fn(Arc<dyn Bundle>) -> F,
    ) -> Result<T, Failure> {
        let mut damaged = 0;
        loop {
            let pieces = self.actions.bundles().ensure(&action.namespace, &bundle.hash).await.map_err(not_fetched)?;
            self.report_missing(action, bundle, 0);
            let pieces = Arc::new(Watched { pieces, error: OnceLock::new() });
            match (work(pieces.clone()).await, pieces.error.get()) {
                (Err(_), Some(_)) if damaged < MOST_DAMAGED_PIECES => damaged += 1,
                (Err(_), Some(error)) => return Err(not_fetched(Unavailable::Disk(error.clone()))),
                (outcome, _) => return outcome,
            }
        }
    }

    pub(super) fn report_missing(&self, action: &Action, bundle: &BundleRef, missing_bytes: u64) {
        let (namespace, hash) = (action.namespace.clone(), bundle.hash.clone());
        self.context.step(Input::BundleMeasured { namespace, hash, missing_bytes });
    }
}

/// Keeps the error of a piece, which tar and Docker would report as their own.
struct Watched {
    pieces: Arc<dyn Bundle>,
    error: OnceLock<String>,
}

impl Bundle for Watched {
    fn manifest(&self) -> &Manifest {
        self.pieces.manifest()
    }

    fn read(&self, piece: &Piece) -> io::Result<Vec<u8>> {
        self.pieces.read(piece).inspect_err(|error| drop(self.error.set(error.to_string())))
    }
}

/// Trouble with this node's disk leaves the start to its peers.
fn not_fetched(why: Unavailable) -> Failure {
    let is_disk = matches!(why, Unavailable::Disk(_) | Unavailable::NoRoom { .. });
    (if is_disk { StartFailure::Unfit } else { StartFailure::Away }, format!("the code {why}"))
}

fn not_unpacked(why: ArchiveError) -> Failure {
    let is_invalid = matches!(why, ArchiveError::Invalid(_));
    (if is_invalid { StartFailure::Init } else { StartFailure::Unfit }, format!("the code {why}"))
}
