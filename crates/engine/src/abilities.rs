//! What only some engines do. [`Engine`](crate::Engine) has an accessor for each trait.
//!
//! No default does any work, so an engine can't seem to do what it doesn't.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use async_trait::async_trait;
use embermesh_core::node::PageOut;
use embermesh_http::Stream;
use embermesh_http::exec::Command;
use embermesh_types::ports::Endpoint;
use http::{Request, Response};

use crate::archives::{Archives, CodeFolder};
use crate::files::{Disks, Footprint};
use crate::service::{Body, Heir, VolumeSpec, Work};
use crate::{ContainerSpec, EngineError, Found, HostSwap, NeededImages, UploadedImage};

/// Starts a container's interpreter ahead of its code: as a stem cell, or while the node unpacks an archive.
#[async_trait]
pub trait Preparation: Send + Sync {
    /// Whether containers for Python and Node.js may be started ahead of their action.
    fn keeps_cells(&self) -> bool;

    /// Returns when the interpreter of a started container waits for its code. An action's `spec` binds a stem cell.
    async fn prepare(&self, spec: &ContainerSpec) -> Result<(), EngineError>;

    /// `None` if containers can't share unpacked code on this host.
    fn archives(&self) -> Option<Arc<Archives>>;

    /// Where an archive can be put for a container that has no code yet. Only a prepared container takes it from there.
    fn code_folder(&self, id: &str) -> Option<CodeFolder>;
}

/// Runs containers whose program is an ordinary server or a worker.
#[async_trait]
pub trait Services: Send + Sync {
    /// Sends a request to a service, once, and returns at the response's head. The caller sets the deadline.
    ///
    /// The request has a path and a `Host` header, and in its extensions an [`Endpoint`] unless it is for the main port.
    /// A 101 has hyper's `OnUpgrade` in its extensions. Dropping the future or the response's body hangs up on the program.
    async fn request(&self, id: &str, request: Request<Body>) -> Result<Response<Body>, EngineError>;

    /// Opens a connection to a TCP service, or to that port of any service. The caller sets the deadline.
    async fn connect(&self, id: &str, endpoint: Option<&Endpoint>) -> Result<Box<dyn Stream>, EngineError>;

    /// Runs a command in a service's container, at most once. The connection speaks [`embermesh_http::exec`], also of a
    /// program that can't be started. The caller sets the deadline.
    async fn exec(&self, id: &str, command: &Command) -> Result<Box<dyn Stream>, EngineError>;

    /// Returns when bytes, a close or a reset arrive on a TCP or UDP connection of a paused service. What has been unread for
    /// half a second does not count, nor does a new connection to its port, or the end of one there.
    ///
    /// Never returns if the agent may not trace the container's processes, or before Linux 5.6.
    async fn await_bytes(&self, _id: &str) {
        std::future::pending().await
    }

    /// Repeats a service's readiness check, once. The caller sets the deadline. `Refused` says that it is not ready.
    async fn check_ready(&self, id: &str) -> Result<(), EngineError>;

    /// Sends a service SIGTERM or its image's `STOPSIGNAL`, and waits up to its stop timeout for its end. A paused or stalled one is left alone unless
    /// `may_thaw`, which gives it its whole limit. Only `remove` may follow.
    async fn stop(&self, id: &str, may_thaw: bool);

    /// Comes before a stack's `stop`. Its members that need no restart then stay, frozen, for the heir's `start`.
    fn name_heir(&self, _id: &str, _heir: Heir) {}

    /// Does blocking work while no process of the container runs. Its requests stay open, and pauses and resumes wait.
    async fn while_frozen(&self, id: &str, work: Work) -> Result<(), EngineError>;

    /// Removes the containers that have this volume and have outlived their agent, and the members that wait for another
    /// revision than `heir`.
    async fn release_volume(&self, volume: &str, heir: Option<&str>) -> Result<(), EngineError>;
}

/// Lets the kernel page containers out, under their [`SharedLimit`](crate::SharedLimit). All calls block.
pub trait Sleep: Send + Sync {
    /// Is called each second, and keeps the limit up to date. Fails with what this host lacks for containers to swap.
    fn host_swap(&self) -> Result<HostSwap, EngineError>;

    /// Has the kernel page other containers out before this one, or ends that.
    fn protect(&self, id: &str, is_protected: bool);

    /// Comes before a service's second request. Its start ends only now, if the first has touched most of its memory.
    fn end_first_request(&self, id: &str);

    fn page_out(&self, id: &str, what: PageOut) -> Paged;

    /// Brings the [`MemoryUse`](crate::MemoryUse) of the paused containers up to date.
    fn measure_paused(&self);
}

/// What has come of a [`PageOut`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Paged {
    /// Enough memory is free.
    Needless,
    Partly,
    /// The container has no more of that, has gone, or the kernel takes no more.
    Wholly,
}

/// Holds a running container to an *allowance* below its limit.
///
/// A container that is about to reach its allowance is *stalled*: frozen until that is raised. It can still be paused,
/// resumed and removed. A container whose allowance is its limit is never stalled.
#[async_trait]
pub trait Growth: Send + Sync {
    /// Fails with what this host lacks to enforce allowances.
    fn check_host(&self) -> Result<(), EngineError>;

    /// Returns the allowance that is now in force. That is the old one if the container has outgrown a lower one.
    async fn allow(&self, id: &str, allowance_mb: u64) -> Result<u64, EngineError>;

    /// What it holds now, as for a [pause](crate::Engine::pause). At most its limit,
    /// and at least its allowance while it is stalled.
    /// `None` if no allowance can be enforced on it, so that it has to be charged its limit.
    fn held_mb(&self, id: &str) -> Option<u64>;
}

/// Measures the files that containers write outside their volumes.
#[async_trait]
pub trait Files: Send + Sync {
    /// The disks that take such files. Blocks.
    fn disks(&self) -> Disks;

    /// `None` if the container has ended, or can't be measured.
    async fn footprint(&self, id: &str) -> Option<Footprint>;

    /// Some of the databases that a service has written. An image's have whole paths, and a command's those that
    /// [`Self::copy_to_volume`] gives them. `Unknown`, `Died` and `Refused` mean that the container does not serve.
    async fn databases(&self, id: &str) -> Result<Vec<PathBuf>, EngineError>;

    /// Some of the files that the command of a one-off container has written outside its volume, without logs and caches. It
    /// has begun after `since`, and may have ended. The paths are like those of [`Self::databases`].
    async fn written_since(&self, id: &str, since: SystemTime) -> Result<Vec<PathBuf>, EngineError>;

    /// Replaces the files of a volume that no container has: with what an image's container has at its paths, or with what a
    /// command has written. The service is frozen meanwhile. It may have been stopped, but not removed. Returns
    /// the container's host name, unless its [`ServiceSpec`](crate::service::ServiceSpec) has given a command another.
    async fn copy_to_volume(&self, id: &str, volume: &VolumeSpec) -> Result<String, EngineError>;

    /// Ends the container as if it had died for that reason.
    fn end(&self, id: &str, reason: String);
}

/// The image of one revision of an action.
#[derive(Debug)]
pub struct ActionImage<'a> {
    pub name: Option<&'a str>,
    pub upload: Option<&'a UploadedImage>,
    /// Its namespace, action and revision.
    pub of_revision: [&'a str; 3],
    /// See [`Guards::pulled_image`](crate::Guards::pulled_image).
    pub must_be_pulled: bool,
}

/// Keeps images, which come as bundles or from a registry.
#[async_trait]
pub trait Images: Send + Sync {
    /// Loads the image ahead of a start, unless the engine has it. The load goes on if the future is dropped.
    async fn load_image(&self, image: &UploadedImage) -> Result<(), EngineError>;

    /// Pulls an image as a start of that namespace, action and revision would.
    async fn pull_image(&self, name: &str, of_revision: [&str; 3]) -> Result<(), EngineError>;

    /// The paths that the image declares as `VOLUME`, except those below the `kept` ones, and scratch folders such as `/tmp`.
    /// It obtains the image as a start would.
    async fn unkept_paths(&self, image: &ActionImage<'_>, kept: &[String]) -> Result<Vec<String>, EngineError>;

    /// Removes the uploaded images that this engine has loaded, except those that are needed.
    async fn remove_unused_images(&self, needed: NeededImages<'_>);
}

/// Lets containers outlive the agent, for its next incarnation to adopt.
#[async_trait]
pub trait Adoption: Send + Sync {
    /// Whether the containers of functions are left in place at a stop too, and not only for a restart.
    fn outlasts_stop(&self) -> bool;

    /// Whether those of services are left in place for a restart.
    fn adopts_services(&self) -> bool;

    /// Shuts down and leaves the containers in place, or without `with_services` those of functions. `idle` lists the
    /// containers without an active run. Called once, instead of `shutdown`.
    async fn hand_over(&self, idle: &[String], with_services: bool);

    /// Lists the containers of earlier incarnations of this agent. Called once, before any start. Each container is
    /// then adopted or discarded.
    async fn found(&self) -> Result<Vec<Found>, EngineError>;

    /// Adopts a container under the id in `spec`. The container then rejects requests from earlier incarnations.
    /// Returns how many of their runs are still active.
    async fn adopt(&self, found: &Found, spec: ContainerSpec) -> Result<u32, EngineError>;

    /// How many runs of earlier incarnations are still active in an adopted container.
    async fn runs_left(&self, id: &str) -> Result<u32, EngineError>;

    /// Removes a found container instead of adopting it.
    async fn discard(&self, found: &Found) -> Result<(), EngineError>;
}
