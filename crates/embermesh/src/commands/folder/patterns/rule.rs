//! One pattern. The crate `ignore` matches it, and this module bridges where that would read it differently.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::str::Chars;

use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// Each letter takes two of the 32 control codes: one for itself, and one for all letters between it and the next.
const MOST_WIDE_LETTERS: usize = 15;

#[derive(Clone)]
pub(super) struct Rule {
    matcher: Gitignore,
    alphabet: Option<Alphabet>,
    /// Whether it matches all in a folder, as `dist/*` does.
    pub(super) is_blanket: bool,
}

/// A pattern's letters beyond ASCII, sorted.
///
/// The crate matches bytes, but our `?` and `[äö]` stand for a whole letter. So in the pattern and in the name, such
/// letters are replaced with control codes of the same order.
#[derive(Clone)]
struct Alphabet(Vec<char>);

impl Rule {
    /// A comment or an empty line matches nothing.
    pub(super) fn parse(line: &str) -> Result<Self, String> {
        let line = as_git_reads(&trimmed(line));
        let alphabet = Alphabet::of(&line);
        let is_blanket =
            line.trim_end_matches('/').rsplit(['/', '!']).next().is_some_and(|last| matches!(last, "*" | "**"));
        let mut builder = GitignoreBuilder::new(".");
        let added = builder.allow_unclosed_class(false).add_line(None, &narrowed(&line, alphabet.as_ref()));
        match added.and_then(|builder| builder.build()) {
            Ok(matcher) => Ok(Self { matcher, alphabet, is_blanket }),
            Err(ignore::Error::Glob { err, .. }) => Err(err),
            Err(error) => Err(error.to_string()),
        }
    }

    pub(super) fn is_exception(&self) -> bool {
        self.matcher.num_whitelists() > 0
    }

    /// Whether it excludes the name or makes an exception for it. `None` if it does not match.
    pub(super) fn verdict(&self, name: &str, is_folder: bool) -> Option<bool> {
        let found = self.matcher.matched(&*narrowed(name, self.alphabet.as_ref()), is_folder);
        (!found.is_none()).then_some(found.is_ignore())
    }
}

impl Alphabet {
    /// `None` if the pattern is matched by bytes, as git does. A class such as `[[:space:]]` would match control codes.
    fn of(line: &str) -> Option<Self> {
        if !line.contains(['?', '[']) || line.contains(":]") {
            return None;
        }
        let wide = BTreeSet::from_iter(line.chars().filter(|letter| !letter.is_ascii()));
        (wide.len() <= MOST_WIDE_LETTERS).then(|| Self(Vec::from_iter(wide)))
    }

    fn narrow(&self, letter: char) -> char {
        if letter.is_ascii() {
            return letter;
        }
        let code = self.0.binary_search(&letter).map_or_else(|next| 2 * next, |at| 2 * at + 1);
        char::from(code as u8)
    }
}

fn narrowed<'a>(text: &'a str, alphabet: Option<&Alphabet>) -> Cow<'a, str> {
    match alphabet {
        Some(alphabet) if !text.is_ascii() => text.chars().map(|letter| alphabet.narrow(letter)).collect(),
        _ => Cow::Borrowed(text),
    }
}

/// Unlike git, we accept `./` at the start, several slashes at either end, and any white space at the end.
fn trimmed(line: &str) -> String {
    let line = if line.ends_with("\\ ") { line } else { line.trim_end() };
    let (exception, path) = line.strip_prefix('!').map_or(("", line), |path| ("!", path));
    let end = if path.ends_with('/') { "/" } else { "" };
    let path = path.trim_end_matches('/');
    let relative = path.trim_start_matches("./").trim_start_matches('/');
    let start = if relative == path { "" } else { "/" };
    format!("{exception}{start}{relative}{end}")
}

/// The crate reads `{a,b}` as a choice, which git does not. A backslash that escapes nothing is dropped.
fn as_git_reads(line: &str) -> String {
    let mut escaped = String::new();
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => escaped.extend(letters.next().into_iter().flat_map(|next| ['\\', next])),
            '{' | '}' => escaped.extend(['\\', letter]),
            '[' => escaped.push_str(&class(&mut letters)),
            _ => escaped.push(letter),
        }
    }
    escaped
}

/// Takes the class whose `[` has just been read. For git, a `-` after a range stands for itself, and a reversed range for its
/// first letter. The crate would extend the one and refuse the other.
fn class(letters: &mut Chars<'_>) -> String {
    let mut class = String::from("[");
    if letters.as_str().starts_with(['!', '^']) {
        class.extend(letters.next());
    }
    let opening = class.len();
    let mut dash = "";
    while let Some(letter) = letters.next() {
        let rest = letters.as_str();
        let last = rest.strip_prefix('-').and_then(|rest| rest.chars().next()).filter(|last| *last != ']');
        match (letter, last) {
            (']', _) if class.len() > opening => return format!("{class}{dash}]"),
            ('-', _) if class.len() > opening => dash = "-",
            ('[', _) if rest.starts_with(':') && rest.contains(":]") => {
                class.push('[');
                class.extend(letters.take_while(|letter| *letter != ']').chain([']']));
            }
            (_, Some(last)) => {
                letters.nth(1);
                class.push(letter);
                if letter <= last {
                    class.extend(['-', last]);
                }
            }
            _ => class.push(letter),
        }
    }
    class
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dashes_and_reversed_ranges_in_a_class_mean_what_they_do_for_git() {
        for (pattern, excluded, kept) in [
            ("k[a-z0-9-_]", "k-", "kA"),
            ("k[a-z-_]", "k_", "kA"),
            ("k[!a-z-_]", "kA", "k-"),
            ("k[-a]", "k-", "kb"),
            ("k[]a-]", "k]", "kb"),
            ("k[[:digit:]-_]", "k-", "kA"),
            ("k[a-Z0-9]", "k5", "kb"),
        ] {
            let rule = Rule::parse(pattern).expect(pattern);
            assert_eq!([excluded, kept].map(|name| rule.verdict(name, false)), [Some(true), None], "{pattern}");
        }
    }
}
