//! Reads the files of `--env-file` as Docker Compose does. No error shows a value.
//!
//! A `$` stands for itself, since no variables are replaced. Where Compose would cut or garble what is plainly one value, that
//! is kept whole or refused. The crates for such files all replace variables.

use std::env;
use std::path::Path;

use embermesh_types::text;

use super::CommandError;
use super::folder::{unreadable, unusable};

const LINE_ENDS: [char; 2] = ['\n', '\r'];
const NO_VARIABLE: &str = "has no variable: write KEY=VALUE, or begin it with #";

pub(super) fn read(file: &Path) -> Result<Vec<(String, String)>, CommandError> {
    let text = text::read(file).map_err(unreadable(file)).map_err(unusable)?;
    parse(&text, |name| env::var(name).ok())
        .map_err(|(line, why)| CommandError::Input(format!("line {line} of `{}` {why}", file.display())))
}

/// A name without a value gets the one that `inherited` has. An error has the number of its line.
fn parse(text: &str, inherited: fn(&str) -> Option<String>) -> Result<Vec<(String, String)>, (usize, &'static str)> {
    // Where lines end otherwise, a CR within quotes is a part of the value.
    let text = text.replace(if text.contains('\n') { "\r\n" } else { "\r" }, "\n");
    let mut variables = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        if rest.starts_with('#') {
            rest = split_line(rest).1;
        } else {
            let before = &text[..text.len() - rest.len()];
            let variable = take_variable(&mut rest, inherited);
            variables.push(variable.map_err(|why| (before.matches('\n').count() + 1, why))?);
        }
        rest = rest.trim_start();
    }
    Ok(variables)
}

fn take_variable(rest: &mut &str, inherited: fn(&str) -> Option<String>) -> Result<(String, String), &'static str> {
    let exported = rest.strip_prefix("export").filter(|after| after.starts_with(is_blank));
    let statement = exported.unwrap_or(rest);
    let (name, after) = statement.split_at(statement.find(['=', ':', '\n', '\r']).unwrap_or(statement.len()));
    let name = name.trim();
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_-.[]".contains(c)) {
        return Err(NO_VARIABLE);
    }
    *rest = after.get(1..).unwrap_or_default();
    let value = match after.chars().next() {
        // Compose would read the URL on a line of its own as the variable `https`.
        Some(':') if rest.starts_with("//") => return Err(NO_VARIABLE),
        Some('=' | ':') => take_value(rest)?,
        // Compose drops the line, but it may be the rest of a value that an editor has wrapped.
        _ => inherited(name).ok_or("has no value, and your environment has none for it: write KEY=VALUE")?,
    };
    if value.contains('\0') {
        return Err("has a NUL, which no variable can hold: encode the value as base64");
    }
    Ok((name.to_owned(), value))
}

fn take_value(rest: &mut &str) -> Result<String, &'static str> {
    let start = rest.trim_start_matches(is_blank);
    if !start.starts_with(['"', '\'']) {
        let line;
        (line, *rest) = split_line(rest);
        return Ok(without_comment(line).trim().to_owned());
    }
    let (quoted, after) = split_quoted(start).ok_or("opens a quote that never ends: close it")?;
    *rest = after;
    if !ends_line(after) {
        return Err("goes on after its closing quote: put the whole value in quotes");
    }
    if start.starts_with('\'') {
        // A backslash before the closing quote is none of these.
        return Ok(quoted.replace(r"\'", "'"));
    }
    let value = unescaped(quoted);
    let is_windows_path = matches!(quoted.as_bytes(), [b'A'..=b'Z' | b'a'..=b'z', b':', b'\\', ..]);
    if is_windows_path && value.contains(char::is_control) {
        return Err("has a path whose backslashes count as escapes: put it in single quotes");
    }
    Ok(value)
}

/// A `#` after a space begins a comment, unless it lies within quotes or brackets, as in JSON.
fn without_comment(line: &str) -> &str {
    let mut at = 0;
    while let Some(letter) = line[at..].chars().next() {
        let (before, rest) = line.split_at(at);
        // Compose takes `A= # note` and a comment after a tab for a part of the value.
        let is_comment = match letter {
            '#' if before.ends_with(' ') && !before.trim().is_empty() => true,
            '#' => before.ends_with(is_blank) && rest[1..].chars().next().is_none_or(is_blank),
            _ => false,
        };
        if is_comment {
            return before;
        }
        let after_group = match letter {
            // An apostrophe or an inch mark opens nothing.
            '"' | '\'' if !before.ends_with(char::is_alphanumeric) => split_quoted(rest).map(|(_, after)| after),
            '{' | '[' => after_brackets(rest),
            _ => None,
        };
        at = after_group.map_or(at + letter.len_utf8(), |after| line.len() - after.len());
    }
    line
}

/// What follows the bracket that closes the one at the start.
fn after_brackets(text: &str) -> Option<&str> {
    let mut rest = text;
    let mut depth = 0;
    loop {
        let letter = rest.chars().next()?;
        match letter {
            '{' | '[' => depth += 1,
            '}' | ']' => depth -= 1,
            _ => {}
        }
        let after_string = if letter == '"' { split_quoted(rest) } else { None };
        rest = after_string.map_or(&rest[letter.len_utf8()..], |(_, after)| after);
        if depth == 0 {
            return Some(rest);
        }
    }
}

/// What lies between the quote at the start and the one that closes it, and what follows.
fn split_quoted(text: &str) -> Option<(&str, &str)> {
    let (quote, inside) = (*text.as_bytes().first()?, text.get(1..)?);
    let mut is_escaped = false;
    for (at, byte) in inside.bytes().enumerate() {
        if byte == quote {
            let after = &inside[at + 1..];
            // For a shell, `'C:\dir\'` is whole. Compose would go on into the next lines.
            let line = split_line(after).0;
            if !is_escaped || quote == b'\'' && ends_line(line) && !line.contains('\'') {
                return Some((&inside[..at], after));
            }
        }
        is_escaped = !is_escaped && byte == b'\\';
    }
    None
}

fn unescaped(quoted: &str) -> String {
    let mut value = String::new();
    let mut rest = quoted;
    while let Some((plain, escape)) = rest.split_once('\\') {
        let octal = escape.get(1..4).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_digit()));
        let (letter, bytes) = match escape.chars().next() {
            Some('a') => ('\x07', 1),
            Some('b') => ('\x08', 1),
            Some('f') => ('\x0c', 1),
            Some('n') => ('\n', 1),
            Some('r') => ('\r', 1),
            Some('t') => ('\t', 1),
            Some('v') => ('\x0b', 1),
            Some(itself @ ('"' | '\\' | '$')) => (itself, 1),
            Some('0') if let Some(code) = octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) => {
                (code.into(), 4)
            }
            _ => ('\\', 0),
        };
        value.push_str(plain);
        value.push(letter);
        rest = &escape[bytes..];
    }
    value + rest
}

/// Whether at most a comment is left of the line.
fn ends_line(text: &str) -> bool {
    matches!(split_line(text).0.trim().chars().next(), None | Some('#'))
}

fn is_blank(letter: char) -> bool {
    letter.is_whitespace() && !LINE_ENDS.contains(&letter)
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once(LINE_ENDS).unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inherited(name: &str) -> Option<String> {
        (name == "A").then(|| "inherited".to_owned())
    }

    fn expect_values(cases: &[(&str, &str)]) {
        for (text, value) in cases {
            assert_eq!(parse(text, inherited), Ok(vec![("A".to_owned(), (*value).to_owned())]), "{text}");
        }
    }

    #[test]
    fn a_value_may_have_spaces_quotes_a_comment_or_several_lines() {
        expect_values(&[
            ("# a=b\r\n\r\nexport A = two words # note\r\n", "two words"),
            ("A=pa$$#w=rd\r", "pa$$#w=rd"),
            ("A= # nothing", ""),
            ("A=x\t# note", "x"),
            ("A='x\\n #y' # note", "x\\n #y"),
            ("A=\"x\r\n\\\"y\\n\\d\"", "x\n\"y\n\\d"),
        ]);
    }

    /// The values are those of `docker compose config`.
    #[test]
    fn a_line_means_what_it_means_to_compose() {
        expect_values(&[
            (r#"A="x\r\ny""#, "x\r\ny"),
            (r#"A="\a\b\f\v\t\0101\$\\n\x41\ü""#, "\x07\x08\x0c\x0b\tA$\\n\\x41\\ü"),
            (r"A='it\'s \\ \n'", r"it's \\ \n"),
            (r"A='a \' #b'", "a ' #b"),
            ("A='x\ry'\n", "x\ry"),
            ("export\tA=1", "1"),
            ("A: b=c", "b=c"),
            ("A", "inherited"),
            ("A= #fff", "#fff"),
            ("A=1 #one", "1"),
            ("A=it's # Ada's", "it's"),
            ("A=[1 # open", "[1"),
        ]);
    }

    #[test]
    fn what_is_plainly_one_value_is_kept_whole() {
        expect_values(&[
            (r#"A={"k": "v #1"}"#, r#"{"k": "v #1"}"#),
            (r#"A={"k": ["} \" #1", 2]} # a "note""#, r#"{"k": ["} \" #1", 2]}"#),
            ("A=--title='no #1' -v # note", "--title='no #1' -v"),
            ("A=[#fff, #000]", "[#fff, #000]"),
            ("A='C:\\dir\\'\n# it's", "C:\\dir\\"),
            (r#"A="$B ${C} $$""#, "$B ${C} $$"),
        ]);
    }

    #[test]
    fn a_mistake_is_named_by_its_line() {
        for text in [
            "A=1\nB\nC=2",
            "\nA='x",
            "#\nA='x'y",
            "A=\n=2",
            "A=\nhttps://example.org",
            "\nA=\"C:\\bin\"",
            "\nA=\"\\0000\"",
        ] {
            assert_eq!(parse(text, inherited).map_err(|(line, _)| line), Err(2), "{text}");
        }
    }
}
