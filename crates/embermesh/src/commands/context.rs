//! `context set|use|list|delete`.

pub(super) mod file;

use std::path::Path;

use embermesh_node::config::path;
use serde_json::json;

use self::file::{Context, Contexts};
use super::connect::{Environment, Settings};
use super::{CommandError, Exit, Parts};
use crate::commands::cli::TargetArgs;
use crate::commands::cli::context::ContextCommand;
use crate::commands::client::credentials::{authorization, trusting_ca};
use crate::commands::output::{Output, table};

/// Each command ends with the list.
pub(super) fn run(
    target: &TargetArgs,
    environment: &Environment,
    command: ContextCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let file = environment
        .contexts_file
        .as_deref()
        .ok_or_else(|| CommandError::Usage("contexts need a folder: set HOME".to_owned()))?;
    let before = Contexts::load(file)?;
    match command {
        ContextCommand::Set { name } => Contexts::change(file, |all| {
            if all.contexts.is_empty() {
                all.current = Some(name.clone());
            }
            let context = all.contexts.entry(name).or_default();
            // The variables may belong to another mesh.
            let api = target.api.as_ref().unwrap_or(&context.api);
            let are_its = environment.api.as_ref().is_none_or(|exported| {
                exported.is_empty() || api.is_empty() || api.split(',').any(|one| one == exported) || api == exported
            });
            if are_its {
                let is_new = context.api.is_empty();
                let given = Settings::given(target, environment);
                return set(context, Settings { api: given.api.filter(|_| is_new || target.api.is_some()), ..given });
            }
            output.remark("note: no variable is saved, because EMBERMESH_API has another address");
            set(context, Settings::given(target, &Environment::default()))
        }),
        ContextCommand::Use { name } => Contexts::change(file, |all| {
            all.current = name.map(|name| all.named(&name).map(|_| name)).transpose()?;
            Ok(())
        }),
        ContextCommand::Delete { name } => Contexts::change(file, |all| {
            all.named(&name)?;
            all.contexts.remove(&name);
            all.current.take_if(|current| *current == name);
            Ok(())
        }),
        ContextCommand::List => Ok(()),
    }?;
    let after = Contexts::load(file)?;
    for (name, old) in &before.contexts {
        match after.contexts.get(name) {
            Some(new) => parts(old).tell_removed(&parts(new), &format!("context {name}"), output),
            None if before.current.as_ref() == Some(name) => {
                output.remark(&format!("note: context {name} was in use, so commands now go to this host's node"));
            }
            None => {}
        }
    }
    list(&after, output)?;
    for (variable, value) in [("EMBERMESH_API", &environment.api), ("EMBERMESH_CONTEXT", &environment.context)] {
        if value.as_ref().is_some_and(|value| !value.is_empty()) {
            output.remark(&format!("note: while {variable} is set, it overrides the context in use"));
        }
    }
    Ok(Exit::Ok)
}

fn set(context: &mut Context, Settings { api, auth, ca }: Settings) -> Result<(), CommandError> {
    match api {
        Some(api) => {
            api.addresses()?;
            (context.api, context.learned) = (api.value, Vec::new());
        }
        None if context.api.is_empty() => return Err(CommandError::Usage("a new context needs --api".to_owned())),
        None => {}
    }
    if let Some(auth) = auth {
        auth.parse(authorization)?;
        context.auth = Some(auth.value);
    }
    if let Some(ca) = ca {
        ca.parse(trusting_ca)?;
        let file = path::expand(Path::new(&ca.value))
            .ok()
            .filter(|file| file.exists())
            .and_then(|file| std::path::absolute(file).ok());
        context.ca = Some(file.map_or(ca.value, |file| file.display().to_string()));
    }
    Ok(())
}

fn parts(context: &Context) -> Parts {
    let api = Vec::from_iter(context.api.split(',').map(str::trim));
    Parts::of(&json!({"context": {"api": api, "key": context.key_id(), "ca": context.ca}}))
}

fn list(Contexts { current, contexts }: &Contexts, output: &mut Output<'_>) -> std::io::Result<()> {
    let (mut shown, mut rows) = (Vec::new(), Vec::new());
    for (name, context) in contexts {
        let (Context { api, ca, learned, .. }, key) = (context, context.key_id());
        shown.push(json!({"name": name, "api": api, "key": key, "ca": ca, "learned": learned}));
        let in_use = if current.as_ref() == Some(name) { "yes" } else { "no" };
        rows.push([name, in_use, api, &learned.len().to_string(), key.unwrap_or("-")].map(str::to_owned).to_vec());
    }
    let json = json!({"current": current, "contexts": shown}).to_string();
    output.answer(json.as_bytes(), || table(&["CONTEXT", "IN USE", "API", "LEARNED", "KEY"], rows))
}
