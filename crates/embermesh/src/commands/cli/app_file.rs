//! An app's settings in a file beside its code. Its keys are the options of `deploy`, and are added to the command line, so
//! both take the same values.

use std::ffi::OsString;
use std::path::Path;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory as _, Error};
use embermesh_node::config::{nearest, path};
use embermesh_types::text;
use toml::{Table, Value};

use super::Cli;
use super::deploy::pattern_of;
use super::pairs::{self, takes_pairs};

pub(crate) const APP_FILE: &str = "embermesh-app.toml";
const DEPLOY: &str = "deploy";
/// These are about one run of the command, or have a secret's value.
const NOT_IN_FILE: [&str; 14] = [
    "allow-home",
    "dry-run",
    "force",
    "help",
    "list",
    "reinstall",
    "sequence",
    "set-env",
    "unset-env",
    "watch",
    "web-secure",
    "default-env",
    "default-name",
    "server-key",
];
/// A worker that is deployed from a server's folder takes its other settings, such as the variables.
const NOT_FOR_WORKERS: [&str; 17] = [
    "always-on",
    "concurrency",
    "h2c",
    "health",
    "host",
    "instances",
    "min-warm",
    "port",
    "public",
    "publish",
    "ready",
    "release",
    "release-timeout",
    "run",
    "sticky",
    "tcp",
    "worker",
];
const SECRET_ENDINGS: [&str; 6] = ["PASSWORD", "SECRET", "TOKEN", "API_KEY", "SECRET_KEY", "ACCESS_KEY"];

struct Settings<'a> {
    folder: &'a Path,
    deploy: &'a Command,
    /// What the command line has.
    given: &'a ArgMatches,
}

/// Adds the file's settings to a command line of `deploy`, and returns warnings about them.
pub(super) fn add_to(words: &mut Vec<OsString>, root: &Command) -> Result<Vec<String>, Error> {
    let Some(deploy) = root.find_subcommand(DEPLOY).filter(|_| words.iter().any(|word| word == DEPLOY)) else {
        return Ok(Vec::new());
    };
    // The line may lack what the file has. Its mistakes are reported later.
    let separated = pairs::separated(words, root, pairs::Next::TheCommand)?.words;
    let matches = Cli::command().ignore_errors(true).try_get_matches_from(separated);
    let Some((DEPLOY, given)) = matches.as_ref().ok().and_then(ArgMatches::subcommand) else { return Ok(Vec::new()) };
    let named = given.get_one::<String>("file");
    let folder = Path::new(named.map_or(".", String::as_str));
    let file = folder.join(APP_FILE);
    if file.symlink_metadata().is_err() {
        return Ok(Vec::new());
    }
    let wrong = |why: String| Error::raw(ErrorKind::InvalidValue, format!("{}: {}\n", file.display(), why.trim_end()));
    let table = read(&file).map_err(wrong)?;
    let options = Settings { folder, deploy, given }.options(&table).map_err(wrong)?;
    let end = words.iter().position(|word| word == "--");
    let at = end.unwrap_or(words.len());
    words.splice(at..at, options.into_iter().map(OsString::from));
    if named.is_none() {
        words.extend(end.is_none().then(|| "--".into()).into_iter().chain([".".into()]));
    }
    let variables = table.get("env").and_then(Value::as_table).into_iter().flat_map(Table::keys);
    let secrets = variables.filter(|name| SECRET_ENDINGS.iter().any(|ending| name.to_uppercase().ends_with(ending)));
    let advice = |name| {
        format!(
            "{APP_FILE} has the value of {name}: use `embermesh secret set {name}`, and write `secret = [\"{name}\"]`"
        )
    };
    Ok(secrets.map(advice).collect())
}

fn read(file: &Path) -> Result<Table, String> {
    let text = text::read(file).map_err(|error| error.to_string())?.replace("\r\n", "\n").replace('\r', "\n");
    text.parse().map_err(|error: toml::de::Error| error.to_string())
}

fn is_true(value: &Value) -> bool {
    value.as_bool().or_else(|| text::as_truth(value.as_str()?)).unwrap_or(value.as_integer() == Some(1))
}

impl Settings<'_> {
    fn options(&self, table: &Table) -> Result<Vec<String>, String> {
        let mut all = Vec::new();
        // Otherwise the folder would become the code of a function.
        let is_service = table.contains_key("image") && !table.contains_key("main") && !table.contains_key("port");
        let any_port = Value::from("none");
        let is_servers = !table.get("worker").is_some_and(is_true);
        for (key, value) in
            table.iter().map(|(key, value)| (&**key, value)).chain(is_service.then_some(("port", &any_port)))
        {
            let option = self.option(key)?;
            let words = self.words(option, value).map_err(|why| format!("`{key}` {why}"))?;
            self.check(&words)?;
            // They stay out even if the command line names others.
            let env_files =
                words.iter().filter_map(|word| pattern_of(word.strip_prefix("--env-file=")?.as_ref(), self.folder));
            all.extend(env_files.map(|pattern| format!("--exclude={pattern}")));
            let long = option.get_long().unwrap_or_default();
            if long == "name" {
                all.extend(words.iter().map(|word| word.replacen("--name", "--default-name", 1)));
            } else if !self.is_overridden(option) {
                // Only the node knows whether the action is a worker.
                all.extend((is_servers && NOT_FOR_WORKERS.contains(&long)).then(|| format!("--server-key={long}")));
                all.extend(words);
            }
        }
        Ok(all)
    }

    fn option(&self, key: &str) -> Result<&Arg, String> {
        let long = key.replace('_', "-");
        match self.deploy.get_arguments().find(|option| option.get_long() == Some(&long)) {
            Some(option) if !option.is_global_set() && !NOT_IN_FILE.contains(&&*long) => Ok(option),
            Some(_) => Err(format!("`{key}` does not belong in a file: give --{long} to the command")),
            None => Err(match nearest(&long, self.deploy.get_arguments().filter_map(Arg::get_long)) {
                Some(near) => format!("there is no key `{key}`: did you mean `{near}`?"),
                None => format!("there is no key `{key}`: the keys are the options of `embermesh deploy --help`"),
            }),
        }
    }

    /// Pairs override one by one, and patterns add up.
    fn is_overridden(&self, option: &Arg) -> bool {
        let conflicts = |one, other| self.deploy.get_arg_conflicts_with(one).contains(&other);
        let is_replaced = !takes_pairs(option) && option.get_id() != "exclude";
        let is_given = |it: &&Arg| self.given.value_source(it.get_id().as_str()) == Some(ValueSource::CommandLine);
        let mut given = self.deploy.get_arguments().filter(is_given);
        given.any(|given| given == option && is_replaced || conflicts(given, option) || conflicts(option, given))
    }

    fn words(&self, option: &Arg, value: &Value) -> Result<Vec<String>, String> {
        let long = option.get_long().unwrap_or_default();
        let is_switch = !option.get_action().takes_values() || long == "volume";
        Ok(match value {
            Value::Table(pairs) if takes_pairs(option) => self.pairs(long, pairs)?,
            _ if takes_pairs(option) => {
                return Err(format!("takes a table: write [{long}], and below it KEY = \"VALUE\""));
            }
            Value::Table(_) if long == "secret" => return Err("takes no values: write secret = [\"NAME\"]".to_owned()),
            Value::Table(_) => return Err("takes no table: give it a value".to_owned()),
            Value::Array(items) if items.is_empty() && option.get_value_delimiter().is_some() => {
                vec![format!("--{long}=none")]
            }
            Value::Array(items) => {
                items.iter().map(|item| self.words(option, item)).collect::<Result<Vec<_>, _>>()?.concat()
            }
            Value::Boolean(is_on) if is_switch => Vec::from_iter(is_on.then(|| format!("--{long}"))),
            Value::String(file) if long.ends_with("-file") => {
                let file = path::expand(file.as_ref()).map_err(|error| format!("is no path: {error}"))?;
                vec![format!("--{long}={}", self.folder.join(file).display())]
            }
            Value::String(text) => vec![format!("--{long}={text}")],
            other => vec![format!("--{long}={other}")],
        })
    }

    fn pairs(&self, long: &str, pairs: &Table) -> Result<Vec<String>, String> {
        let given = Vec::from_iter(self.given.get_many::<String>(long).into_iter().flatten().step_by(2).cloned());
        let word = |(key, value): (&String, &Value)| {
            if long == "env" && self.option(key).is_ok() {
                return Err(format!("has the key `{key}`: move that line above [env]"));
            }
            let text = match (long, value) {
                ("env", Value::String(text)) => text.clone(),
                ("env", Value::Integer(_) | Value::Boolean(_)) => value.to_string(),
                ("env", _) | (_, Value::Datetime(_)) => return Err(format!("has `{key}`, whose value needs quotes")),
                _ => serde_json::json!(value).to_string(),
            };
            let long = if long == "env" { "default-env" } else { long };
            Ok(format!("--{long}={key}={text}"))
        };
        pairs.iter().filter(|(key, _)| !given.contains(key)).map(word).collect()
    }

    /// Finds a wrong value while it is still known to be the file's.
    fn check(&self, words: &[String]) -> Result<(), String> {
        let line =
            Vec::from_iter([DEPLOY, "."].into_iter().chain(words.iter().map(String::as_str)).map(OsString::from));
        let line = pairs::separated(&line, self.deploy, pairs::Next::TheCommand);
        match line.and_then(|line| self.deploy.clone().try_get_matches_from(line.words)) {
            Err(error) if error.kind() != ErrorKind::MissingRequiredArgument => {
                Err(error.to_string().trim_start_matches("error: ").split("\n\n").next().unwrap_or_default().to_owned())
            }
            _ => Ok(()),
        }
    }
}
