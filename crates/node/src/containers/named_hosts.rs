//! Finds the TCP services that a new version names in its variables or its output, and that its namespace lacks.
//!
//! Such a name is not in the container's hosts file. The program then fails in its own way, and often without a word.

use std::collections::BTreeMap;

use parking_lot::Mutex;

const DOMAIN: &str = ".internal";
const MOST_KEPT: usize = 32;
const MOST_SHOWN: usize = 8;
const MAX_HOST_BYTES: usize = 253;

/// The hosts that one container has named, with the first place of each.
#[derive(Debug, Default)]
pub(super) struct NamedHosts(Mutex<BTreeMap<String, Source>>);

#[derive(Debug, Clone)]
enum Source {
    Variable(String),
    /// No part of its value is shown.
    Secret(String),
    Output,
}

impl NamedHosts {
    pub(super) fn note_variables(&self, variables: &BTreeMap<String, String>, is_secret: impl Fn(&str) -> bool) {
        for (name, value) in variables {
            let source = if is_secret(name) { Source::Secret(name.clone()) } else { Source::Variable(name.clone()) };
            self.note(internal_hosts(value).chain(bare_host(name, value)), &source);
        }
    }

    pub(super) fn note_line(&self, line: &str) {
        if line.contains(DOMAIN) {
            self.note(internal_hosts(line), &Source::Output);
        }
    }

    /// A sentence about a host that is not among those of the namespace's TCP services.
    pub(super) fn mistake(&self, known: &[String]) -> Option<String> {
        let is_wrong = |host: &String| match host.split_once('.') {
            None => known.contains(&format!("{host}{DOMAIN}")),
            Some((_, "internal")) => !known.contains(host),
            // Other resolvers have such names too, as in `host.docker.internal`, so the package has to be one of ours.
            Some((_, package)) => !known.contains(host) && known.iter().any(|it| it.ends_with(&format!(".{package}"))),
        };
        let named = match self.0.lock().iter().find(|(host, _)| is_wrong(host))? {
            (host, Source::Variable(name)) => format!("Its variable {name} names `{host}`, which"),
            (_, Source::Secret(name)) => format!("The secret in its variable {name} names a host that"),
            (host, Source::Output) => format!("Its output names `{host}`, which"),
        };
        let advice = match known.len() {
            0 => "deploy one with --tcp".to_owned(),
            1..=MOST_SHOWN => format!("that has {}", known.join(", ")),
            _ => format!("that has {} and more", known[..MOST_SHOWN].join(", ")),
        };
        Some(format!("{named} is no TCP service of its namespace: {advice}"))
    }

    fn note<'h>(&self, hosts: impl Iterator<Item = &'h str>, source: &Source) {
        let mut kept = self.0.lock();
        for host in hosts.filter(|host| host.len() <= MAX_HOST_BYTES) {
            if kept.len() < MOST_KEPT {
                kept.entry(host.to_ascii_lowercase()).or_insert_with(|| source.clone());
            }
        }
    }
}

/// Names with more labels than `NAME.PACKAGE.internal` are of some other resolver, or a program's modules.
fn internal_hosts(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c));
    words.map(|word| word.trim_matches('.')).filter(|word| word.ends_with(DOMAIN) && word.split('.').count() <= 3)
}

/// Under Docker Compose, a service's own name is its host.
fn bare_host<'v>(variable: &str, value: &'v str) -> Option<&'v str> {
    let address = value.split_once("://").map(|(_, rest)| rest).or(variable.contains("HOST").then_some(value))?;
    address.rsplit('@').next()?.split([':', '/', '?']).next().filter(|host| !host.contains('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mistake_in(name: &str, value: &str) -> String {
        let hosts = NamedHosts::default();
        hosts.note_variables(&BTreeMap::from([(name.to_owned(), value.to_owned())]), |name| name == "SECRET");
        hosts.mistake(&["db.internal".to_owned()]).unwrap_or_default()
    }

    #[test]
    fn a_wrong_name_is_told_with_the_right_ones_unless_it_is_in_a_secret() {
        for (name, value, told) in [
            ("URL", "postgres://me:word@bd.internal:5432/shop", "URL names `bd.internal`"),
            ("URL", "mysql://me@db/shop", "URL names `db`"),
            ("DB_HOST", "db:3306", "DB_HOST names `db`"),
            ("SECRET", "redis://bd.internal", "SECRET names a host that"),
        ] {
            let said = mistake_in(name, value);
            assert!(said.contains(told) && said.ends_with("that has db.internal"), "{said}");
        }
    }

    #[test]
    fn right_names_and_other_words_are_no_mistake() {
        for (name, value) in [
            ("HOST", "DB.internal:1"),
            ("HOST", "localhost"),
            ("NAME", "db"),
            ("A", "b.internals"),
            ("A", "host.docker.internal"),
        ] {
            assert_eq!(mistake_in(name, value), "");
        }
    }
}
