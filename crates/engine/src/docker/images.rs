//! Provides images: finds them on the engine, pulls them from a registry, loads them from an upload, or builds
//! them from this executable.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{CreateImageInfo, ImageInspect};
use bollard::query_parameters::{CreateImageOptionsBuilder, PruneImagesOptionsBuilder};
use embermesh_host::data_dir::lock_on_host;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedMutexGuard, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use super::api::{Api, Failure};
use super::body::written_by;
use super::executable::Executable;
use super::labels::RUNTIME;
use super::tags::Tags;
use super::uploads::{Uploads, is_upload};
use super::{DockerEngineConfig, Pull};
use crate::{ActionImage, ContainerSpec, EngineError, Runtime, UploadedImage};

/// The repository of images that are made here.
const REPOSITORY: &str = "embermesh-runtime";
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);
const PRUNE: Duration = Duration::from_secs(30);
/// How long a start waits for a permit to pull.
const PULL_TURN: Duration = Duration::from_secs(2);
/// Interval between progress lines in the log.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// How long a registry may take to say what a tag means, if the engine has an image to fall back on.
const REGISTRY_ANSWER: Duration = Duration::from_secs(10);
/// Unused pull locks are pruned once there are this many locks.
const MOST_PULLS: usize = 1000;

/// Knows what image a container needs and how to get it.
pub(super) struct ImageStore {
    api: Api,
    config: DockerEngineConfig,
    own: OnceCell<Arc<Executable>>,
    /// Limits the starts that wait for an image, because each occupies one of the node's parallel starts.
    waiting: Semaphore,
    /// One pull or load of an image at a time.
    pulls: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    tags: Tags,
    pub(super) uploads: Arc<Uploads>,
}

/// The image of one container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Image {
    /// The image built from this executable, identified by its digest.
    Own(String),
    Named(String),
    /// The engine's id of an uploaded image.
    Loaded(String),
}

impl Image {
    pub(super) fn name(&self) -> String {
        match self {
            Image::Own(digest) => own_image(digest),
            Image::Named(name) | Image::Loaded(name) => name.clone(),
        }
    }
}

impl ImageStore {
    pub(super) fn new(api: Api, config: DockerEngineConfig) -> Self {
        let waiting = Semaphore::new(config.parallel_starts.saturating_sub(1).max(1));
        let tags = Tags::new(&config.root);
        let uploads = Arc::new(Uploads::new(api.clone(), &config));
        Self { api, config, own: OnceCell::new(), waiting, pulls: Mutex::default(), tags, uploads }
    }

    /// Chooses the container's image. If the engine turns out to lack it, call `obtain`.
    pub(super) async fn choose(&self, spec: &ContainerSpec) -> Result<Image, EngineError> {
        let images = &self.config.images;
        let named = match spec.runtime {
            Runtime::Builtin | Runtime::Native | Runtime::ActionLoop => images.native.clone(),
            Runtime::Python => Some(images.python.clone()),
            Runtime::NodeJs => Some(images.nodejs.clone()),
            Runtime::Service => return Err(super::engine::runs_no_commands()),
            Runtime::Image | Runtime::ServiceImage => {
                let image = ActionImage {
                    name: spec.image.as_deref(),
                    upload: spec.upload.as_ref(),
                    of_revision: [&spec.namespace, &spec.action, &spec.revision],
                    must_be_pulled: spec.guards.pulled_image,
                };
                return self.of_action(&image).await;
            }
        };
        let Some(name) = named else { return Ok(Image::Own(self.own().await?.digest().to_owned())) };
        let image = Image::Named(name);
        if self.config.pull == Pull::Always {
            self.obtain(&image).await?;
        }
        Ok(image)
    }

    pub(super) async fn of_action(&self, image: &ActionImage<'_>) -> Result<Image, EngineError> {
        match (image.upload, image.name) {
            (Some(upload), _) => self.uploaded(upload).await.inspect(|_| self.uploads.note_use(upload)),
            (None, Some(name)) => {
                let named = self.named_by_action(name, image.of_revision).await?;
                if image.must_be_pulled {
                    self.check_is_public(name).await?;
                }
                Ok(named)
            }
            (None, None) => Err(EngineError::Refused("the action names no image".to_owned())),
        }
    }

    /// Makes or pulls an image that the engine does not have.
    pub(super) async fn obtain(&self, image: &Image) -> Result<(), EngineError> {
        match image {
            Image::Own(_) => self.import().await,
            Image::Loaded(id) => Err(EngineError::Busy(format!("image {id} was removed during the start"))),
            // The engine's 404 may have been about something other than the image.
            Image::Named(name) if self.config.pull == Pull::Never && self.has(name).await => Ok(()),
            Image::Named(name) if self.config.pull == Pull::Never => Err(EngineError::Refused(format!(
                "image `{name}` is not on this engine, and docker.pull is `never`: bring it with `docker pull {name}` or \
                 `docker load`, or set docker.pull to `missing`"
            ))),
            Image::Named(name) => self.pull(name).await,
        }
    }

    /// Ensures that the engine has the image of this executable, or else its configured substitute. Returns the name.
    pub(super) async fn of_this_program(&self) -> Result<String, EngineError> {
        match (self.own().await, &self.config.images.native) {
            (Ok(own), _) => {
                self.import().await?;
                Ok(own_image(own.digest()))
            }
            (Err(_), Some(name)) => {
                self.obtain(&Image::Named(name.clone())).await?;
                Ok(name.clone())
            }
            (Err(error), None) => Err(error),
        }
    }

    pub(super) async fn uploaded(&self, image: &UploadedImage) -> Result<Image, EngineError> {
        if let Some(id) = self.uploads.find(image).await? {
            return Ok(Image::Loaded(id));
        }
        let alone = self.pull_lock(&image.hash).lock_owned().await;
        // Another start may have loaded the image while this one waited.
        if self.uploads.find(image).await?.is_none() {
            self.uploads.load(image.clone(), alone).await?;
        }
        let lost = || EngineError::Refused(format!("the engine has loaded image {}, but does not list it", image.id));
        self.uploads.find(image).await?.map(Image::Loaded).ok_or_else(lost)
    }

    pub(super) async fn named_by_action(
        &self,
        name: &str,
        [namespace, action, revision]: [&str; 3],
    ) -> Result<Image, EngineError> {
        let image = Image::Named(name.to_owned());
        let revision = format!("{namespace}/{action} {revision} {name}");
        match (self.inspect(name).await?, self.config.pull) {
            (None, _) | (_, Pull::Always) => {
                self.obtain(&image).await?;
                self.tags.note_try(revision, true);
            }
            (Some(local), Pull::Missing)
                if self.tags.is_due(&revision) && self.tags.may_have_moved(name, &local).await =>
            {
                self.resolve_again(revision, name).await?
            }
            _ => {}
        }
        Ok(image)
    }

    /// Fails unless a registry has given this agent the image. The agent has no login, so anybody could have pulled it.
    async fn check_is_public(&self, name: &str) -> Result<(), EngineError> {
        let Some(local) = self.inspect(name).await? else { return Ok(()) };
        if self.tags.was_pulled(&local).await {
            return Ok(());
        }
        let mut cause = String::new();
        // A pull must not replace an image that was built here.
        if self.config.pull != Pull::Never && (name.contains('@') || self.tags.may_have_moved(name, &local).await) {
            let _turn = self.turn(name).await?;
            match self.pull_now(name, REGISTRY_ANSWER).await {
                Ok(()) => return Ok(()),
                Err(failure) => cause = format!(" ({failure})"),
            }
        }
        Err(EngineError::Refused(format!(
            "image `{name}` is in this node's Docker, but the node has not pulled it{cause}: upload it with `embermesh \
             deploy --image`, or have the operator add it to docker.local_images"
        )))
    }

    /// Pulls a tag once for each revision. If that fails, the engine's image serves.
    async fn resolve_again(&self, revision: String, name: &str) -> Result<(), EngineError> {
        let _turn = match self.turn(name).await {
            // A start waits for the new build of its own image, but not for the pulls of others.
            Err(_) if self.pull_lock(name).try_lock().is_ok() => return Ok(()),
            turn => turn?,
        };
        if !self.tags.is_due(&revision) {
            return Ok(());
        }
        let pulled = self.pull_now(name, REGISTRY_ANSWER).await.inspect_err(|error| {
            tracing::warn!(image = name, %error, "a tag can't be resolved again, so the engine's image runs");
        });
        self.tags.note_try(revision, pulled.is_ok());
        Ok(())
    }

    async fn own(&self) -> Result<Arc<Executable>, EngineError> {
        let binary = self.config.binary.clone();
        let read = || async move {
            let read = tokio::task::spawn_blocking(move || Executable::of(&binary).map(Arc::new)).await;
            read.map_err(|error| EngineError::Refused(error.to_string()))?.map_err(|error| {
                EngineError::Refused(format!(
                    "the runtime's image can't be made of this program ({error}): name one with docker.images.native"
                ))
            })
        };
        self.own.get_or_try_init(read).await.cloned()
    }

    async fn import(&self) -> Result<(), EngineError> {
        let program = self.own().await?;
        // Other agents on this host may be importing the same image.
        let _alone = lock_on_host(REPOSITORY).await;
        let name = own_image(program.digest());
        if self.has(&name).await {
            return Ok(());
        }
        let began = Instant::now();
        let options = CreateImageOptionsBuilder::new()
            .from_src("-")
            // The name includes the tag, because Podman accepts no separate tag.
            .repo(&name)
            .changes(vec![format!("LABEL {RUNTIME}={}", program.digest())])
            .build();
        let body = bollard::body_try_stream(written_by(move |to| program.write(to)).0);
        let import = async {
            let mut answers = self.api.docker().create_image(Some(options), Some(body), None);
            while let Some(answer) = answers.next().await {
                answer.map_err(|error| self.api.failure(&error))?;
            }
            Ok::<_, Failure>(())
        };
        let refused = |why: String| {
            EngineError::Refused(format!(
                "the runtime's image `{name}` can't be made: {why}; name one of your own with docker.images.native"
            ))
        };
        match timeout(IMPORT_TIMEOUT, import).await {
            Ok(outcome) => outcome.map_err(|failure| refused(failure.to_string()))?,
            Err(_) => return Err(refused(format!("it took longer than {IMPORT_TIMEOUT:?}"))),
        }
        tracing::info!(image = %name, took = ?began.elapsed(), "the runtime's image was made of this program");
        self.prune().await;
        Ok(())
    }

    /// Removes unused runtime images older than three days, because each version of the program adds one. An agent that
    /// still needs a removed image rebuilds it.
    async fn prune(&self) {
        let filter = |value: &str| vec![value.to_owned()];
        let filters =
            HashMap::from([("dangling", filter("false")), ("label", filter(RUNTIME)), ("until", filter("72h"))]);
        let options = PruneImagesOptionsBuilder::new().filters(&filters).build();
        if let Err(error) = self.api.within(PRUNE, self.api.docker().prune_images(Some(options))).await {
            tracing::debug!(%error, "old runtime images could not be pruned");
        }
    }

    async fn has(&self, name: &str) -> bool {
        self.id_of(name).await.is_some()
    }

    pub(super) async fn id_of(&self, name: &str) -> Option<String> {
        Some(self.inspect(name).await.ok()??.id.unwrap_or_default())
    }

    /// The engine also takes an id, or its first digits, for a name. An upload is not found in that way.
    async fn inspect(&self, name: &str) -> Result<Option<ImageInspect>, Failure> {
        match self.api.image(name).await {
            Err(Failure::Missing(_)) => Ok(None),
            image => Ok(Some(image?).filter(|image| !is_upload(image))),
        }
    }

    async fn pull(&self, name: &str) -> Result<(), EngineError> {
        // The engine's 404 may have been about something other than the image.
        if self.config.pull == Pull::Missing && self.has(name).await {
            return Ok(());
        }
        let _turn = self.turn(name).await?;
        // Another start may have pulled the image while this one waited.
        if self.config.pull == Pull::Missing && self.has(name).await {
            return Ok(());
        }
        self.pull_now(name, Duration::MAX).await.map_err(|failure| match failure {
            Failure::Unreachable(_) => failure.into(),
            _ => not_pulled(name, &failure.to_string()),
        })
    }

    /// The right to pull this image.
    async fn turn(&self, name: &str) -> Result<(SemaphorePermit<'_>, OwnedMutexGuard<()>), EngineError> {
        // Without this limit, a few slow pulls would block all starts on the node.
        let Ok(Ok(permit)) = timeout(PULL_TURN, self.waiting.acquire()).await else {
            return Err(EngineError::Busy(format!(
                "image `{name}` can't be pulled yet: too many starts already wait for an image"
            )));
        };
        Ok((permit, self.pull_lock(name).lock_owned().await))
    }

    async fn pull_now(&self, name: &str, first_answer: Duration) -> Result<(), Failure> {
        let (began, limit) = (Instant::now(), self.config.pull_timeout);
        tracing::info!(image = name, "pulling an image");
        let late = |_| Failure::Unknown(format!("it took longer than {limit:?} (docker.pull_timeout)"));
        timeout(limit, self.follow_pull(name, first_answer)).await.map_err(late)??;
        tracing::info!(image = name, took = ?began.elapsed(), "an image was pulled");
        if let Ok(Some(image)) = self.inspect(name).await {
            self.tags.note_pull(&image).await;
        }
        Ok(())
    }

    async fn follow_pull(&self, name: &str, first_answer: Duration) -> Result<(), Failure> {
        let options = CreateImageOptionsBuilder::new().from_image(&with_tag(name)).build();
        let mut answers = pin!(self.api.docker().create_image(Some(options), None, None).peekable());
        let silent = |_| Failure::Unknown(format!("its registry did not answer within {first_answer:?}"));
        timeout(first_answer, answers.as_mut().peek()).await.map_err(silent)?;
        let mut told = Instant::now();
        while let Some(answer) = answers.next().await {
            let progress = answer.map_err(|error| self.api.failure(&error))?;
            if told.elapsed() >= PROGRESS_EVERY {
                told = Instant::now();
                tracing::info!(image = name, progress = %shown(&progress), "pulling an image");
            }
        }
        Ok(())
    }

    fn pull_lock(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut pulls = self.pulls.lock();
        if pulls.len() >= MOST_PULLS {
            pulls.retain(|_, lock| Arc::strong_count(lock) > 1);
        }
        pulls.entry(name.to_owned()).or_default().clone()
    }
}

/// The name of the image that is made of a program.
pub(super) fn own_image(digest: &str) -> String {
    format!("{REPOSITORY}:{digest}")
}

fn not_pulled(name: &str, why: &str) -> EngineError {
    const SCRIPTS: &str = "/usr/share/embermesh/images (tarball: share/embermesh/images; sources: deploy/images)";
    let hint = match name.split(':').next() {
        Some("embermesh-python") => format!("make it with python.sh in {SCRIPTS}"),
        Some("embermesh-nodejs") => format!("make it with nodejs.sh in {SCRIPTS}"),
        _ => format!("check its name, pull it by hand with `docker pull {name}`, or bring it with `docker load`"),
    };
    EngineError::Refused(format!("image `{name}` is not on this engine and can't be pulled: {why}; {hint}"))
}

fn shown(progress: &CreateImageInfo) -> String {
    let detail = progress.progress_detail.as_ref();
    let status = progress.status.as_deref().unwrap_or_default();
    match detail.and_then(|detail| Some((detail.current?, detail.total?))) {
        Some((current, total)) => format!("{status} {} of {} KB", current >> 10, total >> 10),
        None => status.to_owned(),
    }
}

/// Adds `:latest` to an untagged name. Otherwise the engine would pull all tags.
fn with_tag(name: &str) -> String {
    let last = name.rsplit('/').next().unwrap_or(name);
    if last.contains(':') || last.contains('@') { name.to_owned() } else { format!("{name}:latest") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_without_a_tag_is_the_latest() {
        for (name, pulled) in [
            ("openwhisk/action", "openwhisk/action:latest"),
            ("host:5000/a", "host:5000/a:latest"),
            ("a:1", "a:1"),
            ("a@sha256:00", "a@sha256:00"),
        ] {
            assert_eq!(with_tag(name), pulled);
        }
    }
}
