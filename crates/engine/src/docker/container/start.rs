//! Starts a container, and cleans up after a failed start.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::lines::read_lines;
use super::{Container, describe_exit, exec};
use crate::docker::api::Failure;
use crate::docker::engine::Shared;
use crate::docker::images::Image;
use crate::docker::{network, spec};
use crate::last_lines::AFTER_FAILED_START;
use crate::{ContainerSpec, EngineError};

/// The port on which custom images serve.
pub(super) const PORT: u16 = 8080;
const READY_POLL: Duration = Duration::from_millis(2);
/// How long Docker may take to report that a container has ended.
const END_NOTICE: Duration = Duration::from_secs(3);

/// Starts the container and sends the result to `caller`. Removes the container unless the caller answers with
/// the receipt, since it may also give up after the result was sent.
pub(in crate::docker) async fn start_container(
    engine: Arc<Shared>,
    container: Arc<Container>,
    spec: ContainerSpec,
    mut caller: oneshot::Sender<Result<oneshot::Sender<()>, EngineError>>,
) {
    let _starting = container.starting.lock().await;
    let started = match &container.stack {
        Some(stack) => Box::pin(container.start_stack(&engine, stack, &spec)).await,
        None => create_and_start(&engine, &container, &spec).await,
    };
    let outcome = match started {
        // `init` waits for a service, and reports its early end.
        Ok(()) if container.server.is_some() => Ok(()),
        Ok(()) => tokio::select! {
            biased;
            outcome = ready(&engine, &container) => outcome,
            () = container.removal.cancelled() => Err(removed_early()),
            () = caller.closed() => Err(EngineError::Refused("the caller cancelled the start".into())),
        },
        Err(error) => Err(error),
    };
    let outcome = outcome.and_then(|()| match container.begin_serving() {
        Some(reason) if container.server.is_none() => Err(ended_early(reason)),
        _ => Ok(()),
    });
    if let Err(error) = outcome {
        container.removal.cancel();
        // Report the failure first: activations are waiting, and the removal may be slow.
        caller.send(Err(error)).ok();
    } else {
        let (receipt, taken) = oneshot::channel();
        caller.send(Ok(receipt)).ok();
        if taken.await.is_ok() {
            return;
        }
        container.removal.cancel();
    }
    if let Err(error) = container.delete(&engine).await {
        // The container stays in the table, and the core retries its removal.
        tracing::warn!(container = %container.id, %error, "the container of a failed start could not be removed yet");
    }
}

pub(super) async fn unless_removed<T>(
    container: &Container,
    step: impl Future<Output = Result<T, EngineError>>,
) -> Result<T, EngineError> {
    tokio::select! {
        biased;
        () = container.removal.cancelled() => Err(removed_early()),
        outcome = step => outcome,
    }
}

/// Creates and starts the container. Engine calls have their own timeouts and are not cancelled, so that the agent
/// knows what was created.
async fn create_and_start(
    engine: &Arc<Shared>,
    container: &Arc<Container>,
    spec: &ContainerSpec,
) -> Result<(), EngineError> {
    // Obtaining an image may take minutes, so this is the only step that can be cancelled.
    let image = unless_removed(container, Box::pin(engine.images.choose(spec))).await?;
    if container.has_folder() {
        make_folder(container).await?;
    }
    let id = match create(engine, container, spec, &image).await {
        Err(Failure::Missing(_)) => {
            unless_removed(container, engine.images.obtain(&image)).await?;
            create(engine, container, spec, &image).await
        }
        outcome => outcome,
    };
    let id = id.map_err(|failure| with_likely_cause(failure, container, &image))?;
    let id = container.docker_id.get_or_init(|| id).clone();
    container.follow_lease(engine, &id)?;
    if container.is_one_off {
        return Ok(());
    }
    let output = engine.api.attach(&id).await?.output;
    tokio::spawn(read_lines(engine.api.clone(), container.clone(), output));
    unless_removed(container, async { Ok(()) }).await?;
    engine.api.start(&id).await.map_err(|failure| with_likely_cause(failure, container, &image))?;
    container.find_meter(engine, &id).await;
    engine.parent.iter().for_each(|parent| parent.note(container.meter.get()));
    container.enforce_allowance(engine, spec);
    // This comes first, since it says why a container has ended at once.
    container.connect(engine, &id, spec).await?;
    if container.has_firewall
        && let Err(failure) = Box::pin(container.install_firewall(engine, &id, spec)).await
    {
        // A network goes with its container, whose end says more.
        return Err(match timeout(END_NOTICE, container.ended.wait()).await {
            Ok(reason) => ended_early(reason),
            Err(_) => failure.into(),
        });
    }
    Ok(())
}

pub(super) async fn make_folder(container: &Container) -> Result<(), EngineError> {
    let folder = container.folder.clone();
    let made = tokio::task::spawn_blocking(move || folder.create_for_socket(spec::owner())).await;
    made.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
        EngineError::Refused(format!("cannot make the folder {}: {error}", container.folder.path().display()))
    })
}

async fn create(
    engine: &Shared,
    container: &Container,
    spec: &ContainerSpec,
    image: &Image,
) -> Result<String, Failure> {
    let network = match container.custom_image || container.has_firewall {
        true => Some(isolated_network(engine).await.map_err(|error| match error {
            EngineError::Away(text) => Failure::Unreachable(text),
            EngineError::Indeterminate(text) => Failure::Unknown(text),
            other => Failure::Refused(other.to_string()),
        })?),
        false => None,
    };
    let mut body =
        spec::body(&engine.config, engine.flavour, &engine.owner, spec, image.name(), &container.folder, network);
    if let Some(parent) = &engine.parent {
        parent.place(body.host_config.get_or_insert_default());
    }
    if let Some(service) = &spec.service {
        Box::pin(container.set_up_service(engine, spec, service, &mut body)).await?;
        if let Some(volume) = &service.volume {
            Box::pin(super::volume::mount(engine, volume, &mut body)).await?;
        }
    }
    let name = engine.owner.name(&spec.id);
    if let Some(command) = spec.one_off() {
        exec::replace_server(&mut body, command);
    }
    engine.api.create(&name, body).await
}

/// The id of the network for custom images. Fails if the network does not isolate containers.
pub(super) async fn isolated_network(engine: &Shared) -> Result<String, EngineError> {
    engine.supports_custom_images()?;
    let network = network::ensure(&engine.api, &engine.config.network).await?;
    engine.refresh_blocked_subnets().await?;
    let id = network.id.clone().unwrap_or_default();
    match engine.isolation.holds(engine, &id).await? {
        true => Ok(id),
        false => Err(EngineError::Refused(network::not_isolated(&network))),
    }
}

/// Adds the likely cause to a failed start. Usually the image lacks the Embermesh runtime.
fn with_likely_cause(failure: Failure, container: &Container, image: &Image) -> EngineError {
    let text = failure.to_string();
    let no_program = ["no such file or directory", "executable file not found", "permission denied"];
    if !container.custom_image && text.contains(spec::PROGRAM) && no_program.iter().any(|words| text.contains(words)) {
        return EngineError::Refused(format!(
            "image `{}` has no Embermesh runtime in it: it needs one as {}; the scripts in /usr/share/embermesh/images \
             (sources: deploy/images) make such images ({text})",
            image.name(),
            spec::PROGRAM
        ));
    }
    if text.contains("bind source path does not exist") {
        return EngineError::Refused(format!(
            "the Docker engine does not see the agent's data folder: it has to be at the same path for both, as where the \
             agent runs in a container ({text})"
        ));
    }
    if matches!(failure, Failure::Unreachable(_) | Failure::Unknown(_)) {
        return failure.into();
    }
    EngineError::Refused(format!("a container of image `{}` can't be started: {text}", image.name()))
}

pub(super) async fn own_address(engine: &Shared, container: &Container, id: &str) -> Result<IpAddr, EngineError> {
    let inspected = engine.api.inspect(id).await?;
    let networks = inspected.network_settings.and_then(|settings| settings.networks).unwrap_or_default();
    if let Some(address) = networks.into_values().find_map(|network| network.ip_address?.parse().ok()) {
        return Ok(address);
    }
    // The engine releases the address as soon as the container exits.
    let state = inspected.state.unwrap_or_default();
    if state.running == Some(true) {
        return Err(EngineError::Refused("the engine gave the container no address".into()));
    }
    container.last_lines.wait_for_readers(AFTER_FAILED_START).await;
    Err(ended_early(&(describe_exit(state.exit_code) + &container.last_lines.error_suffix())))
}

fn ended_early(reason: &str) -> EngineError {
    EngineError::Refused(format!("the container ended while it started: {reason}"))
}

fn removed_early() -> EngineError {
    EngineError::Refused("the container was removed while it started".into())
}

/// Waits until the container accepts connections.
async fn ready(engine: &Shared, container: &Container) -> Result<(), EngineError> {
    let Some(client) = container.client.get() else { return Err(EngineError::Unknown(container.id.to_string())) };
    let limit = engine.config.start_timeout;
    let accepts = async {
        // A connect may take a second if another container on the bridge just had the same address.
        while client.warm_up().await.is_err() {
            sleep(READY_POLL).await;
        }
    };
    tokio::select! {
        biased;
        reason = container.ended.wait() => Err(ended_early(reason)),
        () = container.account.used.start_timeout(limit).expiry() => {
            let at = if container.custom_image { format!("port {PORT}") } else { "its socket".to_owned() };
            let said = container.last_lines.error_suffix();
            Err(EngineError::Refused(format!(
                "the container did not accept connections on {at} within {limit:?} (docker.start_timeout){said}"
            )))
        }
        () = accepts => Ok(()),
    }
}
