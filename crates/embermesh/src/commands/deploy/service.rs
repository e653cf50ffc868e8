//! Decides whether a deployment is that of a service, and with which settings.

use std::path::Path;

use embermesh_types::action::KeyValue;
use embermesh_types::json::Json;
use embermesh_types::service::Service;
use embermesh_types::variables::names_volume;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::ports::Ports;
use crate::commands::action::Change;
use crate::commands::cli::deploy::{DeployArgs, ServiceArgs};
use crate::commands::{CommandError, code};

/// The options over the settings in `before`, the action's present `exec`. `None` for a function.
/// `given` has the commands that were chosen for it.
pub(super) fn wanted(args: &DeployArgs, given: ServiceArgs, before: &Value) -> Result<Option<Service>, CommandError> {
    let DeployArgs { file, settings, .. } = args;
    let stays = settings.kind.is_none() && !code::is_builtin(file);
    let old = Service::deserialize(&before["service"]).ok().filter(|_| stays);
    // An image with code is a function.
    let is_new_image = may_be_meant(args, before) && !Path::new(file).exists();
    if old.is_none() && given == ServiceArgs::default() && !is_new_image {
        return Ok(None);
    }
    if old.is_none() && given.run.is_none() && settings.image.is_none() {
        return Err(CommandError::Usage(
            "these options are for a service: give --run COMMAND or --image IMAGE".to_owned(),
        ));
    }
    let for_functions = [
        ("--main", settings.main.is_some()),
        ("--web", settings.web.is_some() || settings.web_secure.is_some()),
        ("--retries", settings.retries.is_some() || settings.retry_backoff.is_some()),
        ("--on-failure", settings.on_failure.is_some()),
        ("--param", !settings.metadata.param.is_empty() || settings.metadata.param_file.is_some()),
    ];
    if let Some((option, _)) = for_functions.iter().find(|(_, is_given)| *is_given) {
        return Err(CommandError::Usage(format!("{option} is for functions, and this is a service: leave it out")));
    }
    let old = old.unwrap_or_default();
    let (run, image_run) = match runs_image(args, given.run.as_deref(), before) {
        true => (None, given.run.clone().or(old.image_run.clone()).filter(|run| run != "none")),
        false => (given.run.clone().or(old.run.clone()), None),
    };
    let mut service = Service { run, image_run, ..with_options(&given, &old)? };
    let mut ports = Ports { service: &mut service, offers: &[] };
    if !given.port.is_empty() {
        ports.set(&Vec::from_iter(given.port.iter().flatten().cloned())).map_err(invalid)?;
    }
    ports.expose(&given, &old).map_err(invalid)?;
    service.check().map_err(invalid)?;
    Ok(Some(service))
}

/// All options but those for the commands and the ports.
pub(super) fn with_options(given: &ServiceArgs, old: &Service) -> Result<Service, CommandError> {
    let (given, old) = (given.clone(), old.clone());
    let mut volume = old.volume;
    if let Some(paths) = given.volume {
        volume.get_or_insert_default().paths = paths;
    }
    if let Some(size_mb) = given.volume_size {
        let without = || CommandError::Usage("--volume-size is for a service with a volume: add --volume".to_owned());
        volume.as_mut().ok_or_else(without)?.size_mb = size_mb;
    }
    if let Some(loss_ms) = given.accept_loss {
        let without = || CommandError::Usage("--accept-loss is for a service with a volume: add --volume".to_owned());
        volume.as_mut().ok_or_else(without)?.accepted_loss_ms = Some(loss_ms).filter(|ms| *ms > 0);
    }
    let release = given.release.unwrap_or(old.release);
    Ok(Service {
        tcp: given.tcp.unwrap_or(old.tcp),
        worker: given.worker.unwrap_or(old.worker),
        always_on: given.always_on.unwrap_or(old.always_on),
        release_timeout_ms: given.release_timeout.or(old.release_timeout_ms.filter(|_| release.is_some())),
        release,
        volume,
        public: given.public.unwrap_or(old.public),
        ready: given.ready.unwrap_or(old.ready),
        health: given.health.unwrap_or(old.health),
        h2c: given.h2c.unwrap_or(old.h2c),
        no_pause: given.no_pause.unwrap_or(old.no_pause),
        sticky: given.sticky.unwrap_or(old.sticky),
        ..old
    })
}

pub(super) fn invalid(why: String) -> CommandError {
    CommandError::Usage(format!("the service is not valid: {why}"))
}

/// Refuses new variables that lead into a volume which the service lacks. It would write there, and lose those files.
pub(super) fn check_variables(args: &DeployArgs, service: &Service, change: &Change) -> Result<(), CommandError> {
    if service.volume.is_some() || service.run.is_none() || args.force || args.service.disposable == Some(true) {
        return Ok(());
    }
    let parameters: Vec<KeyValue> = Json::of(&json!(change)["parameters"]).read().unwrap_or_default();
    let Some(KeyValue { key, .. }) = parameters.iter().find(|it| it.init && names_volume(&it.value.to_text())) else {
        return Ok(());
    };
    Err(CommandError::Usage(format!(
        "the variable {key} names `$EMBERMESH_VOLUME`, and the service has no volume, so files there would be lost: add \
         --volume, or --unset-env {key}"
    )))
}

/// Whether an image is given, or the service keeps its own. With code, a command makes it run that code instead.
pub(super) fn runs_image(DeployArgs { file, settings, .. }: &DeployArgs, run: Option<&str>, before: &Value) -> bool {
    let is_for_image = |run: &str| run == "none" || run.starts_with('-');
    let has_image =
        before["image"].is_string() && before["service"].is_object() || before["service"]["stack"].is_object();
    settings.image.is_some() || has_image && (run.is_none_or(is_for_image) || !Path::new(file).exists())
}

/// Whether the command has the form of `deploy NAME --image IMAGE`, for a new action.
pub(super) fn may_be_meant(DeployArgs { file, settings, .. }: &DeployArgs, before: &Value) -> bool {
    let is_name = !file.contains(['.', '/']) && !code::is_builtin(file);
    is_name && settings.image.is_some() && settings.kind.is_none() && before.is_null()
}
