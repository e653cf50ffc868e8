//! Checks an entity that a user submits against this node's limits.

use embermesh_types::action::{KeyValue, Kind, Limits};
use embermesh_types::service::{Service, is_host_label};

use super::entity::{Action, Collected as _, Entity, Program};
use super::{Registry, RegistryError, RegistryLimits};
use crate::config::Ceilings;

const TIMEOUT_MIN_MS: u64 = 100;
const LOGS_MAX_MB: u64 = 10;
pub const MOST_WARM: u64 = 1_000;
/// The built-in actions that `main` of kind `builtin:1` can name.
pub const BUILTINS: [&str; 7] = ["echo", "sleep", "cpu", "note", "fail", "fail-init", "hang-init"];

impl Registry {
    pub(crate) fn set_default_ceilings(&self, ceilings: Ceilings) {
        *self.default_ceilings.lock() = ceilings;
    }

    /// The defaults fall when the largest node is away. An action may keep what it has.
    pub(super) fn ceilings_for(&self, before: Option<&Entity>) -> Ceilings {
        let defaults = *self.default_ceilings.lock();
        // The limits of a sequence have never been checked.
        let checked = before.and_then(Action::of).filter(|action| action.program().is_some());
        let (memory_mb, timeout_ms) = checked.map_or((0, 0), |action| (action.limits.memory, action.limits.timeout));
        Ceilings {
            memory_mb: self.limits.memory_max_mb.unwrap_or(defaults.memory_mb.max(memory_mb)),
            timeout_ms: self.limits.timeout_max_ms.unwrap_or(defaults.timeout_ms.max(timeout_ms)),
        }
    }
}

pub(super) fn check(entity: &Entity, limits: &RegistryLimits, most: Ceilings) -> Result<(), RegistryError> {
    check_init_parameters(entity)?;
    let Entity::Action(action) = entity else { return Ok(()) };
    action.program().map_or(Ok(()), |program| check_program(action, program, limits, most))
}

fn check_program(
    action: &Action,
    program: &Program,
    limits: &RegistryLimits,
    most: Ceilings,
) -> Result<(), RegistryError> {
    let range = |limit, value, min, max, unit| {
        if (min..=max).contains(&value) {
            Ok(())
        } else {
            Err(RegistryError::OutOfRange { limit, value, min, max, unit })
        }
    };
    let asked = &action.limits;
    range("memory", asked.memory, limits.memory_min_mb, most.memory_mb, "MB")?;
    range("timeout", asked.timeout, TIMEOUT_MIN_MS, most.timeout_ms, "ms")?;
    range("concurrency", asked.concurrency.into(), 1, limits.concurrency_max.into(), "activations")?;
    range("logs", asked.logs, 0, LOGS_MAX_MB, "MB")?;
    let least = if asked.min_warm().is_some() { Limits::MIN_WARM } else { Limits::INSTANCES };
    range(least, action.min_warm().unwrap_or(0), 0, MOST_WARM, "containers")?;
    if let Some((least, most)) = asked.min_warm().zip(action.instances()).filter(|(least, most)| least > most) {
        let why = format!("{least} is more than `instances`, {most}; change one of them");
        return Err(RegistryError::BadLimit { name: Limits::MIN_WARM.to_owned(), why });
    }
    if action.kind == Kind::ActionLoop && asked.concurrency > 1 {
        return Err(RegistryError::NotConcurrent { kind: action.kind, concurrency: asked.concurrency });
    }
    if let Some(service) = &program.service {
        check_service(action, program, service)?;
    } else if action.kind == Kind::Builtin {
        if !program.main.is_empty() && !BUILTINS.contains(&program.main.as_str()) {
            return Err(RegistryError::UnknownBuiltin { main: program.main.clone() });
        }
    } else if action.kind != Kind::Blackbox && program.code.is_none() && program.bundle.is_none() {
        return Err(RegistryError::CodeMissing { kind: action.kind });
    }
    if program.bundle.is_some() && !matches!(action.kind, Kind::Python | Kind::NodeJs | Kind::Service) {
        return Err(RegistryError::BundleAndKind { kind: action.kind });
    }
    if program.service.is_none() && program.image.is_some() != (action.kind == Kind::Blackbox) {
        return Err(RegistryError::ImageAndKind { kind: action.kind });
    }
    if action.code_bytes() > limits.code_max_bytes {
        return Err(RegistryError::CodeTooLarge { bytes: action.code_bytes(), limit: limits.code_max_bytes });
    }
    Ok(())
}

fn check_service(action: &Action, program: &Program, service: &Service) -> Result<(), RegistryError> {
    let is_archive = program.code.as_ref().map(|code| code.archive).or(program.bundle.as_ref().map(|_| true));
    let why = match (&service.run, &program.image, is_archive) {
        _ if action.gets_api_key() => "only functions get `provide-api-key`: give it a key with --secret",
        _ if service.stays_on() && action.limits.min_warm().is_some() => {
            "all of its --instances run, so it can't have --min-warm: leave that out, or remove it with --min-warm 0"
        }
        _ if service.tcp && !action.name.split('/').all(is_internal_label) => {
            "its name becomes a host name: give one of up to 63 lower-case letters, digits, `-` and `_`"
        }
        _ if service.stack.is_some() && action.name.contains('/') => {
            "a stack can't be in a package, since STACK/MEMBER names its members: give another --name"
        }
        (None, None, None) if service.stack.is_some() => return Ok(()),
        _ if service.stack.is_some() => "a stack takes no code and no image: its Compose file names those",
        (Some(_), None, Some(true)) => return Ok(()),
        (None, Some(_), None) => return Ok(()),
        (Some(_), None, _) => "its command needs code: give a folder, a zip or a tar.gz",
        (None, Some(_), Some(_)) => "an image takes no code: build that into the image",
        _ => "it needs either a command or an image: give `embermesh deploy` --run or --image",
    };
    Err(RegistryError::BadService(why.to_owned()))
}

fn is_internal_label(name: &str) -> bool {
    is_host_label(&name.replace('_', "0"))
}

/// Init parameters have to fit into the environment of a container.
fn check_init_parameters(entity: &Entity) -> Result<(), RegistryError> {
    for KeyValue { key, value, .. } in entity.parameters.iter().filter(|parameter| parameter.init) {
        let reason = if matches!(entity, Entity::Package(package) if package.binding.is_some()) {
            "a binding shares the containers of its package; set it on the package or the action"
        } else if matches!(entity, Entity::Trigger(_) | Entity::Schedule(_)) {
            "only actions have containers; set it on the action"
        } else if key.is_empty() || key.contains(['=', '\0']) {
            "the name of an environment variable is not empty and has no `=` or NUL; rename it"
        } else if value.to_text().contains('\0') {
            "an environment variable can't hold NUL; encode the value"
        } else {
            continue;
        };
        return Err(RegistryError::BadInitParameter { key: key.chars().take(80).collect(), reason });
    }
    Ok(())
}

/// A function would lose track of the volume. A draft may be one, since `--install` learns the platform that way.
pub(super) fn check_keeps_volume(entity: &Entity, before: Option<&Entity>) -> Result<(), RegistryError> {
    let place = before.filter(|before| !before.is_deleted()).and_then(|before| before.volume()?.place);
    if place.is_some() && entity.volume().is_none() {
        return Err(RegistryError::BadService(
            "it has a volume, so it can't become a function: delete it first".to_owned(),
        ));
    }
    Ok(())
}
