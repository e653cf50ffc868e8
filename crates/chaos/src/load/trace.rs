//! Reads recorded calls: a JSON list of activations, or a CSV file as programs and spreadsheets save it.

use std::collections::BTreeMap;
use std::path::Path;

use csv::{ReaderBuilder, StringRecord, Trim};
use embermesh_types::text;
use serde::Deserialize;

const NUMBER_COLUMNS: [&str; 4] = ["at_ms", "start", "ms", "duration"];
/// Each is the decimal mark in some languages, and the thousands mark in others.
const MARKS: [char; 2] = ['.', ','];
/// These only ever group digits.
const SPACERS: [char; 5] = [' ', '\u{a0}', '\u{202f}', '\'', '’'];

/// One call. The aliases are the fields of an activation record.
#[derive(Debug, Deserialize)]
pub(super) struct Row {
    #[serde(alias = "start")]
    pub(super) at_ms: f64,
    #[serde(alias = "name")]
    pub(super) action: String,
    #[serde(alias = "duration")]
    pub(super) ms: Option<f64>,
    pub(super) node: Option<String>,
    pub(super) blocking: Option<bool>,
}

/// The calls in the order of their times. The first is at time 0.
pub(super) fn read(path: &Path) -> Result<Vec<Row>, String> {
    let rows = text::read(path).map_err(|error| error.to_string()).and_then(|text| parse(&text));
    rows.map_err(|why| {
        format!(
            "the trace {}: {why}; give a CSV file with the columns at_ms, action and ms, or a JSON list of activations",
            path.display()
        )
    })
}

fn parse(text: &str) -> Result<Vec<Row>, String> {
    let mut rows: Vec<Row> = if text.trim_start().starts_with('[') {
        serde_json::from_str(text).map_err(|error| error.to_string())?
    } else {
        parse_csv(text)?
    };
    rows.sort_by(|a, b| a.at_ms.total_cmp(&b.at_ms));
    let first = rows.first().ok_or("it has no calls")?.at_ms;
    rows.iter_mut().for_each(|row| row.at_ms -= first);
    Ok(rows)
}

fn parse_csv(text: &str) -> Result<Vec<Row>, String> {
    // Excel names the delimiter in a first line `sep=;`.
    let named = text.trim_start().trim_start_matches('"').strip_prefix("sep=").and_then(|rest| rest.bytes().next());
    let delimiter = named.or_else(|| text.trim_start().bytes().find(|byte| b",;\t".contains(byte))).unwrap_or(b',');
    let mut reader = ReaderBuilder::new();
    reader.delimiter(delimiter).has_headers(false).flexible(true).trim(Trim::All);
    let records: Result<Vec<_>, _> = reader.from_reader(text.as_bytes()).into_records().collect();
    let mut records = records.map_err(|error| error.to_string())?;
    records.retain(|record| !record.iter().all(str::is_empty));
    let Some([heads, records @ ..]) = records.get(usize::from(named.is_some())..) else { return Ok(Vec::new()) };
    let heads: StringRecord = heads.iter().map(str::to_lowercase).collect();

    let cells = records.iter().flat_map(|record| heads.iter().zip(record));
    let numbers = Vec::from_iter(cells.filter(|(head, cell)| NUMBER_COLUMNS.contains(head) && !cell.is_empty()));
    let shown_mark = decimal_mark_of(numbers.iter().map(|(_, cell)| *cell));
    let by_program = delimiter != b';' && has_fixed_decimals(&numbers);
    let sheet = Sheet { decimal_mark: shown_mark.or(by_program.then_some('.')), heads };
    let row = |record| sheet.row(record).map_err(|why| format!("row {}: {why}", line_of(record, text)));
    records.iter().map(row).collect()
}

/// How the rows of one CSV file are written.
struct Sheet {
    heads: StringRecord,
    /// Known if some number shows it, as `20.5` or `1,200,000` do.
    decimal_mark: Option<char>,
}

impl Sheet {
    fn row(&self, record: &StringRecord) -> Result<Row, String> {
        if record.len() != self.heads.len() {
            return Err(format!("it has {} cells under {} headings", record.len(), self.heads.len()));
        }
        let mut plain = StringRecord::new();
        for (head, cell) in self.heads.iter().zip(record) {
            if NUMBER_COLUMNS.contains(&head) && !cell.is_empty() {
                let number = self.number(cell).map_err(|why| format!("`{cell}` in the column {head} {why}"))?;
                plain.push_field(&number.to_string());
            } else if head == "blocking" {
                plain.push_field(&cell.to_lowercase());
            } else {
                plain.push_field(cell);
            }
        }
        plain.deserialize(Some(&self.heads)).map_err(|error| error.to_string())
    }

    fn number(&self, cell: &str) -> Result<f64, String> {
        // Excel saves a Unix time in milliseconds with six digits.
        if cell.strip_suffix("E+12").is_some_and(|digits| digits.len() < 13) {
            return Err("has lost digits: save the column as plain numbers".to_owned());
        }
        match MARKS.map(|mark| number_with(mark, cell)) {
            [Some(with_point), Some(with_comma)] if with_point != with_comma => match self.decimal_mark {
                Some('.') => Ok(with_point),
                Some(_) => Ok(with_comma),
                None => Err(format!("may mean {with_point} or {with_comma}: save the numbers without thousands marks")),
            },
            [with_point, with_comma] => with_point.or(with_comma).ok_or_else(|| "is no number".to_owned()),
        }
    }
}

/// The only decimal mark with which all these numbers can be read.
fn decimal_mark_of<'a>(cells: impl Iterator<Item = &'a str>) -> Option<char> {
    let mut shown = cells.filter_map(|cell| match MARKS.map(|mark| number_with(mark, cell)) {
        [Some(_), None] => Some('.'),
        [None, Some(_)] => Some(','),
        _ => None,
    });
    let first = shown.next()?;
    shown.all(|mark| mark == first).then_some(first)
}

/// Whether the numbers look like a program's: without commas, and in each column all or none with a point.
fn has_fixed_decimals(cells: &[(&str, &str)]) -> bool {
    let mut has_point = BTreeMap::new();
    cells.iter().all(|(head, cell)| {
        !cell.contains(',') && *has_point.entry(head).or_insert(cell.contains('.')) == cell.contains('.')
    })
}

/// Reads a number with this decimal mark. The other mark may group its digits.
fn number_with(decimal_mark: char, cell: &str) -> Option<f64> {
    let (whole, fraction) = cell.split_at(cell.find(decimal_mark).unwrap_or(cell.len()));
    let groups = Vec::from_iter(whole.split(|c| MARKS.contains(&c) || SPACERS.contains(&c)));
    if let [first, middle @ .., last] = &groups[..] {
        let leads = (1..=3).contains(&first.len()) && !first.starts_with('0');
        if !leads || last.len() != 3 || middle.iter().any(|group| !(2..=3).contains(&group.len())) {
            return None;
        }
    }
    let number: f64 = (groups.concat() + &fraction.replace(decimal_mark, ".")).parse().ok()?;
    number.is_finite().then_some(number)
}

/// A record's own position is that of the empty lines before it.
fn line_of(record: &StringRecord, text: &str) -> usize {
    let from = record.position().map_or(0, |position| position.byte() as usize);
    let rest = text.get(from..).unwrap_or_default().trim_start_matches(['\r', '\n']);
    text[..text.len() - rest.len()].replace("\r\n", "\n").matches(['\r', '\n']).count() + 1
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_trace_is_read_as_programs_and_spreadsheets_save_it() {
        for text in [
            "at_ms,action,ms\n1020.5,b,7\n1000,a,",
            "Action; MS; At_ms; blocking\r\n\"a\";;0;TRUE\r\nb;7;20,5;FALSE\r\n;;;",
            "\n  \nat_ms,action,ms\n1020.5,b,7\n \t \n1000,a,\n  ",
            "sep=;\r\nat_ms;action;ms\r\n1.020,5;b;7\r\n1.000;a;",
            "\"sep=|\"\nat_ms|action|ms\n1\u{202f}020,5|b|7\n1'000|a|",
            "sep=,\nat_ms,action,ms\n\"1,020.5\",b,7\n\"1,000\",a,",
            "at_ms\taction\tms\n20.500\tb\t7.000\n0.000\ta\t",
            "at_ms,action,ms\n21.500,b,7e0\n1.000,a,",
            r#"[{"name": "b", "start": 21.5, "duration": 7, "end": 9}, {"name": "a", "start": 1}]"#,
        ] {
            let rows: Vec<_> = parse(text).unwrap().into_iter().map(|row| (row.at_ms, row.action, row.ms)).collect();
            assert_eq!(rows, [(0.0, "a".into(), None), (20.5, "b".into(), Some(7.0))], "{text}");
        }
    }

    #[test]
    fn a_cell_without_one_clear_meaning_is_named() {
        for (text, words) in [
            ("at_ms,action\n1,a\nsoon,b", "row 3: `soon` in the column at_ms is no number"),
            ("at_ms,action\r\n1,a\r\n\r\nNaN,b", "row 4: `NaN`"),
            ("at_ms,action,ms\n0,a,\"1,200\"", "row 2: `1,200` in the column ms may mean 1200 or 1.2"),
            ("sep=;\nat_ms;action\n0;a\n1.200;a", "row 4: `1.200` in the column at_ms may mean 1.2 or 1200"),
            ("at_ms,action\n800,a\n1.200,a", "row 3: `1.200`"),
            ("start,name\n1.76723E+12,a", "row 2: `1.76723E+12` in the column start has lost digits"),
            ("at_ms,action,ms\n0,a,1,200", "row 2: it has 4 cells under 3 headings"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
