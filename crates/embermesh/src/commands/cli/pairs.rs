//! Supports both `-p KEY VALUE` and `-p KEY=VALUE`. clap can't tell the two forms apart, so this module rewrites the
//! arguments to the first form before clap parses them.
//!
//! - The word after `KEY=VALUE` is an argument of the command. If the command can't take it, that word is the value
//!   and the whole `KEY=VALUE` is the key.
//! - The word after a `KEY` without `=` is its value, even with a leading `-`, unless it is an option of the command.

use std::ffi::{OsStr, OsString};

use clap::error::ErrorKind;
use clap::{Arg, Command, Error};

/// Whether the word after `KEY=VALUE` is an argument of the command, or the value of a key that contains `=`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    TheCommand,
    TheKey,
}

/// A command line whose pairs are two words each.
#[derive(Debug)]
pub(super) struct Separated<'a> {
    pub(super) words: Vec<OsString>,
    /// Each `KEY=VALUE` whose next word is ambiguous: it could be an argument of the command or a value.
    pub(super) doubtful: Vec<&'a str>,
}

/// Splits each pair into two words. Imitates just enough of clap's parsing to find the pairs.
pub(super) fn separated<'a>(words: &'a [OsString], root: &'a Command, next: Next) -> Result<Separated<'a>, Error> {
    let out = Separated { words: Vec::with_capacity(words.len() + 1), doubtful: Vec::new() };
    let mut reader = Reader { command: root, rest: words, next, out };
    // The program's name.
    reader.pass_on();
    while let Some(word) = reader.rest.first() {
        let text = word.to_str().unwrap_or_default();
        if text == "--" {
            break;
        }
        match option(reader.command, text) {
            Some(Found { option, before, value }) if takes_pairs(option) => {
                reader.rest = &reader.rest[1..];
                reader.out.words.extend((!before.is_empty()).then(|| format!("-{before}").into()));
                reader.pair(option, value)?;
            }
            Some(Found { option, value: None, .. }) if option.get_action().takes_values() => {
                reader.pass_on();
                let needs_value = option.get_num_args().is_none_or(|values| values.min_values() > 0);
                if needs_value || reader.rest.first().is_some_and(|word| !word.as_encoded_bytes().starts_with(b"-")) {
                    reader.pass_on();
                }
            }
            _ => {
                reader.command = reader.command.find_subcommand(text).unwrap_or(reader.command);
                reader.pass_on();
            }
        }
    }
    reader.out.words.extend_from_slice(reader.rest);
    Ok(reader.out)
}

struct Reader<'a> {
    command: &'a Command,
    rest: &'a [OsString],
    next: Next,
    out: Separated<'a>,
}

impl<'a> Reader<'a> {
    fn take(&mut self) -> Option<&'a OsStr> {
        let (first, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(first)
    }

    fn pass_on(&mut self) {
        let word = self.take();
        self.out.words.extend(word.map(OsStr::to_owned));
    }

    /// Reads the pair that follows `option` or is attached to it.
    fn pair(&mut self, option: &'a Arg, attached: Option<&'a str>) -> Result<(), Error> {
        let long = option.get_long().unwrap_or_default();
        let wrong = |command: &Command, cause: String| {
            let message = format!("--{long} takes KEY=VALUE or KEY VALUE: {cause}");
            Err(command.clone().error(ErrorKind::WrongNumberOfValues, message))
        };
        let Some(first) = attached.map(OsStr::new).or_else(|| self.take()) else {
            return wrong(self.command, "nothing follows it".to_owned());
        };
        let Some(text) = first.to_str() else {
            return wrong(self.command, format!("`{}` is not UTF-8", first.display()));
        };
        if attached.is_none() && self::option(self.command, text).is_some() {
            return wrong(self.command, format!("`{text}` is an option"));
        }
        let follows = self.rest.first().map(OsString::as_os_str).filter(|_| attached.is_none());
        let split = text.split_once('=').filter(|(key, _)| !key.is_empty() && !key.starts_with('{'));
        let (key, value) = match (split, follows) {
            (Some((key, value)), None) => (OsStr::new(key), OsStr::new(value)),
            (Some((key, value)), Some(word)) if begins_as_option(word) => (OsStr::new(key), OsStr::new(value)),
            (Some(_), Some(word)) if self.next == Next::TheKey && is_pair(word) => {
                return wrong(self.command, format!("`{text}` and `{}` need one each", word.display()));
            }
            (Some((key, value)), Some(_)) => {
                self.out.doubtful.push(text);
                match self.next {
                    Next::TheCommand => (OsStr::new(key), OsStr::new(value)),
                    Next::TheKey => (first, self.take().unwrap_or_default()),
                }
            }
            (None, Some(word)) if self::option(self.command, word.to_str().unwrap_or_default()).is_none() => {
                (first, self.take().unwrap_or_default())
            }
            (None, _) if text.starts_with('=') => return wrong(self.command, format!("`{text}` has no KEY")),
            (None, _) if text.starts_with('{') => {
                return wrong(self.command, "an object of several goes into a file, for --param-file".to_owned());
            }
            (None, follows) => {
                let option = follows.map(|word| format!(", and `{}` is an option", word.display())).unwrap_or_default();
                return wrong(self.command, format!("`{text}` has no value{option}; write {text}=VALUE"));
            }
        };
        self.out.words.extend([format!("--{long}").into(), key.to_owned(), value.to_owned()]);
        Ok(())
    }
}

pub(super) fn takes_pairs(option: &Arg) -> bool {
    option.get_num_args().is_some_and(|words| words.min_values() == 2)
}

/// Whether a word after `KEY=VALUE` looks like another pair, rather than the value of a key that contains `=`.
fn is_pair(word: &OsStr) -> bool {
    let is_key =
        |key: &str| !key.is_empty() && key.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | '-' | '.'));
    word.to_str().and_then(|word| word.split_once('=')).is_some_and(|(key, _)| is_key(key))
}

/// Whether a word after `KEY=VALUE` looks like an option, known or not.
fn begins_as_option(word: &OsStr) -> bool {
    let word = word.as_encoded_bytes();
    word.starts_with(b"--") || word.starts_with(b"-") && word.get(1).is_some_and(u8::is_ascii_alphabetic)
}

struct Found<'a, 'b> {
    option: &'a Arg,
    /// The short flags that precede the option in the same word.
    before: &'b str,
    /// The value attached to the option.
    value: Option<&'b str>,
}

/// Finds the option that `word` names. In a group of short flags, picks the first that takes a value.
fn option<'a, 'b>(command: &'a Command, word: &'b str) -> Option<Found<'a, 'b>> {
    let options = || command.get_arguments().filter(|argument| !argument.is_positional());
    if let Some(long) = word.strip_prefix("--") {
        let (name, value) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
        let is_named = |option: &&Arg| {
            let aliases = option.get_all_aliases().unwrap_or_default();
            option.get_long() == Some(name) || aliases.contains(&name)
        };
        return options().find(is_named).map(|option| Found { option, before: "", value });
    }
    let letters = word.strip_prefix('-').filter(|letters| !letters.is_empty())?;
    let mut last = None;
    for (at, letter) in letters.char_indices() {
        let option = options().find(|option| option.get_short() == Some(letter))?;
        let after = &letters[at + letter.len_utf8()..];
        let value = (!after.is_empty()).then(|| after.trim_prefix('='));
        last = Some(Found { option, before: &letters[..at], value });
        if option.get_action().takes_values() {
            break;
        }
    }
    last
}
