//! An action: what a call runs.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use embermesh_core::retry::Retries;
use embermesh_engine::Runtime;
use embermesh_types::action::{Kind, Limits};
use embermesh_types::annotations::{
    DISPOSABLE, HOST_NAME, IDEMPOTENT, ON_FAILURE, OUTBOUND, PROVIDE_API_KEY, RETRIES, RETRY_BACKOFF, SECRET_ENV,
    START_TIMEOUT, STOP_TIMEOUT, is_truthy,
};
use embermesh_types::bundle::BundleRef;
use embermesh_types::json::Json;
use embermesh_types::labels;
use embermesh_types::name::EntityName;
use embermesh_types::service::{COMMAND_LABEL, IMAGE_LABEL, Service, as_host_label, is_host_label};
use embermesh_types::stack::Stack;

use super::Head;

#[derive(Debug, Clone, PartialEq)]
pub struct Action {
    pub head: Head,
    /// What users call its `exec`.
    pub kind: Kind,
    pub exec: Exec,
    pub limits: Limits,
    /// Its components in other namespaces run only as long as their packages are shared.
    pub borrows: bool,
    /// The node that started this revision before it was published.
    pub tried_on: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "nearly all actions have the large variant")]
pub enum Exec {
    Container(Program),
    /// Other actions, one after the other.
    Sequence(Vec<EntityName>),
    /// The node itself answers it.
    System,
}

/// What a container runs.
#[derive(Debug, Clone, PartialEq)]
pub struct Program {
    pub runtime: Runtime,
    /// The function or built-in action to call; the runtime's default when empty.
    pub main: String,
    pub image: Option<String>,
    /// Built-in actions have none, and images need none.
    pub code: Option<CodeRef>,
    /// Large code, in the place of `code`.
    pub bundle: Option<BundleRef>,
    /// The uploaded image, for which `image` is only a name to show.
    pub image_bundle: Option<BundleRef>,
    /// Docker's id of the uploaded image.
    pub image_id: Option<String>,
    /// The processor that the uploaded image is built for.
    pub image_arch: Option<String>,
    /// `None` for a function.
    pub service: Option<Arc<Service>>,
}

/// A reference to a file of code.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CodeRef {
    /// blake3, hex.
    pub hash: String,
    pub bytes: u64,
    /// Whether it is a zip, gzip or tar file.
    pub archive: bool,
    /// The label of the processor that an executable is built for.
    pub arch: Option<String>,
}

impl Program {
    pub(crate) fn runtime_of(kind: Kind, service: Option<&Service>) -> Option<Runtime> {
        match service {
            Some(Service { run: None, .. }) if kind == Kind::Service => Some(Runtime::ServiceImage),
            _ => Runtime::of(kind),
        }
    }
}

impl Action {
    pub(crate) const START_TIMEOUTS_MS: RangeInclusive<u64> = 1_000..=600_000;

    /// How long its code may take to load. The default is its timeout, but from two to ten minutes. A stack's start
    /// includes its migrations, and gets the most.
    pub(crate) fn start_timeout_ms(&self) -> u64 {
        let given = self.annotation(START_TIMEOUT).and_then(Json::read);
        let most = *Self::START_TIMEOUTS_MS.end();
        let usual = if self.stack().is_some() { most } else { self.limits.timeout.clamp(120_000, most) };
        given.filter(|ms| Self::START_TIMEOUTS_MS.contains(ms)).unwrap_or(usual)
    }

    /// What its owner has given a service, or what a stack's members need. It has the range of a start's.
    pub(crate) fn stop_timeout_ms(&self) -> Option<u64> {
        self.service()?;
        let given =
            self.annotation(STOP_TIMEOUT).and_then(Json::read).filter(|ms| Self::START_TIMEOUTS_MS.contains(ms));
        given.or_else(|| Some(self.stack()?.stop_timeout_ms().min(*Self::START_TIMEOUTS_MS.end())))
    }

    pub fn program(&self) -> Option<&Program> {
        if let Exec::Container(program) = &self.exec { Some(program) } else { None }
    }

    pub fn service(&self) -> Option<&Arc<Service>> {
        self.program()?.service.as_ref()
    }

    pub fn stack(&self) -> Option<&Arc<Stack>> {
        self.service()?.stack.as_ref()
    }

    pub(crate) fn runs_image(&self) -> bool {
        self.service().is_some_and(|service| service.run.is_none())
    }

    /// Whether it is a service whose files outside a volume may be data.
    pub(crate) fn protects_local_data(&self) -> bool {
        self.service().is_some() && !self.has_flag(DISPOSABLE)
    }

    /// Programs such as RabbitMQ name their data after their host. A command without the annotation has the host's own name.
    pub(crate) fn host_name(&self) -> Option<String> {
        let given = self.annotation(HOST_NAME).and_then(Json::as_str).filter(|name| is_host_label(name));
        let has_volume = self.service()?.volume.is_some();
        given.map(str::to_owned).or_else(|| (has_volume && self.runs_image()).then(|| as_host_label(&self.name)))
    }

    /// The most containers in the mesh.
    pub(crate) fn instances(&self) -> Option<u64> {
        self.limits.instances().or(self.service().is_some_and(|it| it.is_single_by_default()).then_some(1))
    }

    /// The fewest.
    pub(crate) fn min_warm(&self) -> Option<u64> {
        if self.service().is_some_and(|service| service.stays_on()) { self.instances() } else { self.limits.min_warm() }
    }

    /// The label of the nodes that can run it, unless all can.
    pub(crate) fn runtime_label(&self) -> Option<&'static str> {
        let of_service = self.service().map(|service| if service.run.is_some() { COMMAND_LABEL } else { IMAGE_LABEL });
        of_service.or(self.kind.runtime_label())
    }

    /// The label of the processor that its image or its executable is built for.
    pub(crate) fn arch_label(&self) -> Option<String> {
        let of_member = || Some(&self.stack()?.uploads().next()?.arch);
        let of_image = self.program()?.image_arch.as_ref().or_else(of_member).map(|arch| format!("arch={arch}"));
        of_image.or_else(|| self.code()?.arch.clone())
    }

    /// Those that each node takes from its own Docker or a registry.
    pub(crate) fn named_images(&self) -> impl Iterator<Item = &String> {
        let named = self.program().filter(|program| program.image_bundle.is_none());
        let of_members = self.stack().into_iter().flat_map(|stack| stack.named_images());
        named.and_then(|program| program.image.as_ref()).into_iter().chain(of_members)
    }

    /// Whether it names an image by a tag, which may mean another image by now.
    pub(crate) fn follows_tag(&self) -> bool {
        self.named_images().any(|image| !image.contains("sha256:"))
    }

    pub fn code(&self) -> Option<&CodeRef> {
        self.program()?.code.as_ref()
    }

    pub fn code_bytes(&self) -> u64 {
        self.code().map_or(0, |code| code.bytes)
    }

    /// Those of its code, its images and the files of its stack.
    pub fn bundles(&self) -> impl Iterator<Item = &BundleRef> {
        let own = self.program().into_iter().flat_map(|program| program.bundle.iter().chain(&program.image_bundle));
        own.chain(self.stack().into_iter().flat_map(|stack| stack.bundles()))
    }

    pub fn has_bundle(&self) -> bool {
        self.bundles().next().is_some()
    }

    pub fn bundle_bytes(&self) -> u64 {
        self.bundles().fold(0, |sum, bundle| sum.saturating_add(bundle.bytes))
    }

    /// Empty unless it is a sequence.
    pub fn components(&self) -> &[EntityName] {
        if let Exec::Sequence(components) = &self.exec { components } else { &[] }
    }

    /// Whether the annotation is the boolean `true`.
    pub fn has_flag(&self, key: &str) -> bool {
        self.annotation(key).is_some_and(|value| value.get() == "true")
    }

    /// Whether the user allows retrying a run whose outcome is unknown. A service's request is never sent twice.
    pub fn idempotent(&self) -> bool {
        self.has_flag(IDEMPOTENT) && self.kind != Kind::Service
    }

    pub fn retries(&self) -> Retries {
        Retries {
            most: self.annotation(RETRIES).and_then(Json::read).unwrap_or(0),
            backoff_ms: self.annotation(RETRY_BACKOFF).and_then(Json::read).unwrap_or(1_000),
            is_idempotent: self.idempotent(),
        }
    }

    pub fn on_failure(&self) -> Option<&str> {
        self.annotation(ON_FAILURE)?.as_str().filter(|name| !name.is_empty())
    }

    pub fn labels(&self, key: &str) -> Vec<String> {
        self.annotation(key).and_then(|value| labels::wanted(value).ok()).unwrap_or_default()
    }

    /// The names of its secrets, by variable.
    pub fn secrets(&self) -> BTreeMap<String, String> {
        self.annotation(SECRET_ENV).filter(|_| self.kind.has_containers()).and_then(Json::read).unwrap_or_default()
    }

    /// Those of its variables, and that of its stack.
    pub(crate) fn secret_names(&self) -> impl Iterator<Item = String> + use<> {
        self.secrets().into_values().chain(self.stack().and_then(|stack| stack.secret.clone()))
    }

    /// Whether it asks for a network. Images and services have one anyway.
    pub(crate) fn is_outbound(&self) -> bool {
        self.has_flag(OUTBOUND) && !matches!(self.kind, Kind::Blackbox | Kind::Service)
    }

    pub fn gets_api_key(&self) -> bool {
        self.annotation(PROVIDE_API_KEY).is_some_and(is_truthy)
    }
}
