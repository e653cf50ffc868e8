//! Command output: tables with units for people, or the API's unchanged JSON for programs. Results go to standard
//! output, notes and errors to standard error.
//!
//! Much of the text comes from functions. So all of it passes through [`harmless`], also into a pipe, which may end at a
//! terminal.

pub(crate) mod stdio;

use std::borrow::Cow;
use std::io::{self, Write};
use std::time::Duration;

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
pub(crate) use embermesh_host::clock::utc;

use crate::commands::cli::Format;

/// Formats an error with its chain of causes. Skips any cause that the message already contains.
pub(crate) fn with_causes(error: &anyhow::Error) -> String {
    let told = error.chain().skip(1).fold(error.to_string(), |told, cause| {
        let cause = cause.to_string();
        if told.contains(&cause) { told } else { format!("{told}: {cause}") }
    });
    harmless(&told).into_owned()
}

/// A command's output streams and format.
pub(crate) struct Output<'a> {
    pub(crate) format: Format,
    answers: &'a mut (dyn Write + Send),
    remarks: &'a mut (dyn Write + Send),
}

impl<'a> Output<'a> {
    pub(crate) fn new(
        format: Format,
        answers: &'a mut (dyn Write + Send),
        remarks: &'a mut (dyn Write + Send),
    ) -> Self {
        Self { format, answers, remarks }
    }

    /// Prints a response as JSON or as human-readable text, depending on the format.
    pub(crate) fn answer(&mut self, json: &[u8], text: impl FnOnce() -> String) -> io::Result<()> {
        match self.format {
            Format::Json => self.line(&pretty(&String::from_utf8_lossy(json))),
            Format::Table => self.line(&text()),
        }
    }

    /// Like `answer`, for lines of text.
    pub(crate) fn answer_lines(&mut self, json: &[u8], lines: &[String]) -> io::Result<()> {
        if self.format == Format::Json {
            return self.answer(json, String::new);
        }
        for line in lines {
            write_line(self.answers, line.trim_end_matches('\n'))?;
        }
        self.answers.flush()
    }

    pub(crate) fn line(&mut self, text: &str) -> io::Result<()> {
        write_line(self.answers, text.trim_end_matches('\n'))?;
        self.answers.flush()
    }

    /// Writes the exact bytes of a file. Not for a terminal.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.answers.write_all(bytes)?;
        self.answers.flush()
    }

    /// Prints a note on standard error. Write errors are ignored.
    pub(crate) fn remark(&mut self, text: &str) {
        let _ = write_line(self.remarks, text);
    }
}

fn write_line(stream: &mut (dyn Write + Send), text: &str) -> io::Result<()> {
    stream.write_all(harmless(&format!("{text}\n")).as_bytes())
}

/// A table under a line of headings. Columns that hold numbers are aligned to the right.
pub(crate) fn table(headings: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = plain_table();
    table.set_header(headings);
    let rows: Vec<Vec<String>> = rows.into_iter().collect();
    for column in 0..headings.len() {
        let mut cells = rows.iter().filter_map(|row| row.get(column)).peekable();
        let numbers = cells.peek().is_some() && cells.all(|cell| cell == "-" || is_quantity(cell));
        if let (true, Some(column)) = (numbers, table.column_mut(column)) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    for row in rows {
        table.add_row(row.iter().map(|cell| visible(cell)));
    }
    finish(&mut table)
}

/// A two-column table of field names and values.
pub(crate) fn details(rows: impl IntoIterator<Item = (&'static str, String)>) -> String {
    let mut table = plain_table();
    for (name, value) in rows {
        table.add_row([name.to_owned(), visible(&value)]);
    }
    finish(&mut table)
}

pub(crate) fn human_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    let (seconds, minutes, hours) = (ms / 1_000, ms / 60_000, ms / 3_600_000);
    match ms {
        0..1_000 => format!("{ms}ms"),
        1_000..60_000 if ms.is_multiple_of(1_000) => format!("{seconds}s"),
        1_000..60_000 => format!("{seconds}.{}s", ms % 1_000 / 100),
        60_000..3_600_000 if seconds.is_multiple_of(60) => format!("{minutes}m"),
        60_000..3_600_000 => format!("{minutes}m{:02}s", seconds % 60),
        3_600_000..172_800_000 => format!("{hours}h{:02}m", minutes % 60),
        _ => format!("{}d{:02}h", hours / 24, hours % 24),
    }
}

pub(crate) fn human_ms(ms: u64) -> String {
    human_duration(Duration::from_millis(ms))
}

/// Formats a round-trip time, which is usually below a millisecond. 0 means not measured.
pub(crate) fn human_us(us: u64) -> String {
    match us {
        0 => "-".to_owned(),
        1..1_000 => format!("{us}µs"),
        1_000..1_000_000 => format!("{}.{}ms", us / 1_000, us % 1_000 / 100),
        _ => human_ms(us / 1_000),
    }
}

pub(crate) fn human_mb(mb: u64) -> String {
    if mb < 10_240 { format!("{mb} MB") } else { format!("{}.{} GB", mb / 1_024, mb % 1_024 * 10 / 1_024) }
}

pub(crate) fn human_bytes(bytes: u64) -> String {
    match bytes {
        0..10_000 => format!("{bytes} B"),
        10_000..10_000_000 => format!("{} kB", bytes / 1_000),
        _ => format!("{} MB", bytes / 1_000_000),
    }
}

/// Like [`harmless`], and also escapes tabs and line breaks, so that untrusted text stays in its cell or line.
pub(crate) fn visible(text: &str) -> String {
    escaped(text, |_| false).into_owned()
}

/// Escapes all that could command a terminal, or overwrite or reorder what it shows. JSON keeps its value.
pub(crate) fn harmless(text: &str) -> Cow<'_, str> {
    escaped(text, |rest| rest.starts_with(['\n', '\t']) || rest.starts_with("\r\n"))
}

/// `is_kept` sees the text from the character in question on.
fn escaped(text: &str, is_kept: impl Fn(&str) -> bool) -> Cow<'_, str> {
    let (mut shown, mut copied) = (String::new(), 0);
    for (at, c) in text.char_indices().filter(|&(at, c)| is_command(c) && !is_kept(&text[at..])) {
        shown.push_str(&text[copied..at]);
        copied = at + c.len_utf8();
        if c < ' ' {
            shown.extend(c.escape_default());
        } else {
            // A JSON string may hold these as they are, so they get JSON's notation.
            shown.push_str(&format!("\\u{:04x}", u32::from(c)));
        }
    }
    if copied == 0 { Cow::Borrowed(text) } else { Cow::Owned(shown + &text[copied..]) }
}

/// C0, DEL and C1; Unicode's separators of lines; and its embeddings, overrides and isolates of the writing direction.
fn is_command(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// JSON nested deeper than this stays on one line. Otherwise the indentation would outgrow the content.
const MAX_INDENTED: usize = 64;

/// Pretty-prints JSON without parsing it, which preserves key order and number literals.
pub(crate) fn pretty(json: &str) -> String {
    let mut out = String::with_capacity(json.len() * 2);
    let mut depth = 0_usize;
    let mut chars = json.chars().peekable();
    let mut in_string = false;
    let new_line = |out: &mut String, depth: usize| {
        if depth <= MAX_INDENTED {
            out.push('\n');
            out.push_str(&"  ".repeat(depth));
        }
    };
    while let Some(c) = chars.next() {
        if in_string {
            out.push(c);
            match c {
                '\\' => out.extend(chars.next()),
                '"' => in_string = false,
                _ => {}
            }
            continue;
        }
        match c {
            c if c.is_ascii_whitespace() => {}
            '{' | '[' => {
                out.push(c);
                while chars.next_if(char::is_ascii_whitespace).is_some() {}
                match chars.next_if(|end| matches!(end, '}' | ']')) {
                    Some(end) => out.push(end),
                    None => {
                        depth += 1;
                        new_line(&mut out, depth);
                    }
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                new_line(&mut out, depth);
                out.push(c);
            }
            ',' => {
                out.push(c);
                new_line(&mut out, depth);
            }
            ':' => out.push_str(": "),
            _ => {
                in_string = c == '"';
                out.push(c);
            }
        }
    }
    out
}

/// Whether the cell is a number with an optional unit.
fn is_quantity(cell: &str) -> bool {
    cell.starts_with(|c: char| c.is_ascii_digit())
        && cell.chars().all(|c| c.is_ascii_digit() || ". /msµhdBkMG".contains(c))
}

fn plain_table() -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table
}

/// Renders the table with two spaces between columns and no outer padding, so that scripts can split its lines.
fn finish(table: &mut Table) -> String {
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::json;

    use super::*;

    #[test]
    fn a_cause_that_a_message_tells_itself_is_not_said_twice() {
        let cause = anyhow::anyhow!("disk full");
        assert_eq!(
            with_causes(&cause.context("a can't be written (disk full)").context("no start")),
            "no start: a can't be written (disk full)"
        );
    }

    #[test]
    fn json_is_laid_out_as_serde_does_it_but_keeps_its_order_and_numbers() {
        let value = json!({"a": [], "b": {}, "c": [1, {"d": "x\"{,}\\", "e": null}], "f": "[ü]", "g": -1.5e300});
        let text = serde_json::to_string(&value).unwrap();
        assert_eq!(pretty(&text), serde_json::to_string_pretty(&value).unwrap());
        assert_eq!(pretty(&pretty(&text)), pretty(&text));
        insta::assert_snapshot!(pretty(r#"{"z":1.10,"a":[ ],"n":123456789012345678901234567890}"#), @r#"
        {
          "z": 1.10,
          "a": [],
          "n": 123456789012345678901234567890
        }
        "#);
        assert_eq!(pretty("3"), "3");
        let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
        assert!(pretty(&deep).len() < 2 * deep.len());
    }

    #[test]
    fn durations_have_the_unit_that_fits() {
        let shown: Vec<String> =
            [0, 999, 1_000, 1_250, 59_999, 60_000, 61_000, 3_599_999, 3_600_000, 7_500_000, 172_800_000]
                .map(human_ms)
                .to_vec();
        assert_eq!(shown, ["0ms", "999ms", "1s", "1.2s", "59.9s", "1m", "1m01s", "59m59s", "1h00m", "2h05m", "2d00h"]);
        assert_eq!([0, 230, 1_250, 2_000_000].map(human_us), ["-", "230µs", "1.2ms", "2s"]);
    }

    #[test]
    fn sizes_have_the_unit_that_fits() {
        assert_eq!([256, 10_239, 16_384, 20_000].map(human_mb), ["256 MB", "10239 MB", "16.0 GB", "19.5 GB"]);
        assert_eq!([0, 9_999, 123_456, 48_000_000].map(human_bytes), ["0 B", "9999 B", "123 kB", "48 MB"]);
    }

    #[test]
    fn columns_are_aligned_and_numbers_stand_at_the_right() {
        let rows = [["n1", "9", "1 MB"], ["node-2", "100", "-"]].map(|row| row.map(str::to_owned).to_vec());
        insta::assert_snapshot!(table(&["NODE", "RUNS", "MEMORY"], rows), @r"
        NODE    RUNS  MEMORY
        n1         9    1 MB
        node-2   100       -
        ");
        assert_eq!(table(&["NODE", "RUNS"], Vec::new()), "NODE  RUNS");
    }

    #[test]
    fn a_cell_can_not_break_its_line_or_command_the_terminal() {
        let text = details([("result", "a\n\u{1b}[31mred".to_owned())]);
        assert_eq!(text, "result  a\\n\\u{1b}[31mred");
    }

    #[test]
    fn text_keeps_its_lines_and_tabs_and_loses_all_that_commands_a_terminal() {
        let (mut answers, mut remarks) = (Vec::new(), Vec::new());
        let mut output = Output::new(Format::Table, &mut answers, &mut remarks);
        let text = "a\tü\r\nשלום\rb\u{8}\u{1b}]0;c\u{7}\u{7f}\u{9b}2J\u{202e}\u{2066}\r";
        output.line(text).unwrap();
        output.answer_lines(b"", &[text.to_owned()]).unwrap();
        output.remark(text);
        let shown = "a\tü\r\nשלום\\rb\\u{8}\\u{1b}]0;c\\u{7}\\u007f\\u009b2J\\u202e\\u2066\r\n";
        assert_eq!([answers, remarks].map(|all| String::from_utf8(all).unwrap()), [shown.repeat(2), shown.to_owned()]);
    }

    #[test]
    fn json_keeps_its_value_whatever_characters_it_has() {
        let all = String::from_iter(('\0'..'\u{2100}').flat_map(|c| ['\\', c]));
        let shown = harmless(&pretty(&json!([all]).to_string())).into_owned();
        assert!(!shown.contains(|c| is_command(c) && c != '\n'));
        assert_eq!(serde_json::from_str::<[String; 1]>(&shown).unwrap(), [all]);
    }

    #[test]
    fn remarks_stay_out_of_the_answer() {
        let (mut answers, mut remarks) = (Vec::new(), Vec::new());
        let mut output = Output::new(Format::Json, &mut answers, &mut remarks);
        output.remark("nothing there");
        output.answer(b"[]", || unreachable!()).unwrap();
        assert_eq!((answers.as_slice(), remarks.as_slice()), (b"[]\n".as_slice(), b"nothing there\n".as_slice()));
    }
}
