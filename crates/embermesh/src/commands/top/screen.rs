//! Draws a sheet. A narrow terminal loses no text: prose wraps, and the chosen row shows the columns that don't fit.

use std::io::{self, Write};

use ratatui::backend::TermionBackend;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::Layout;
use ratatui::style::{Style, Stylize as _};
use ratatui::termion::raw::IntoRawMode as _;
use ratatui::termion::screen::IntoAlternateScreen as _;
use ratatui::text::{Line, Text};
use ratatui::widgets::{Row, Table, Tabs};
use ratatui::{Frame, Terminal};

use super::Top;
use super::sheet::{self, Alarm, Sheet};
use crate::commands::output::visible;

const GAP: usize = 2;
/// With less room beside the other columns, prose goes below them.
const LEAST_PROSE: usize = 40;
/// Of one wrapped text.
const MOST_LINES: usize = 6;

/// How a sheet's columns share a terminal's width.
struct Columns {
    /// Of the first columns, which fit.
    widths: Vec<usize>,
    /// The columns before the prose, or all.
    count: usize,
    /// Where the prose begins in its lines, and whether the first of them is that of the other columns.
    indent: usize,
    is_beside: bool,
    width: usize,
}

/// Dropping it restores the terminal.
pub(super) fn open() -> io::Result<Terminal<TermionBackend<impl Write>>> {
    Terminal::new(TermionBackend::new(io::stdout().into_raw_mode()?.into_alternate_screen()?))
}

pub(super) fn draw(frame: &mut Frame<'_>, Top { view, sheet, cursor, is_typing, trouble, .. }: &mut Top) {
    let width = usize::from(frame.area().width);
    let columns = Columns::of(sheet, width);
    let headline = match trouble {
        Some(why) => Text::from_iter(wrapped(&format!("NOT UP TO DATE: {why}"), width)).white().on_red(),
        None => Text::from(visible(&format!("embermesh top: {}", view.subject.title()))).bold(),
    };
    let about = Text::from_iter(sheet.summary.iter().flat_map(|line| hanging(line, width)));
    let chosen = sheet.rows.get((*cursor.selected_mut().get_or_insert(0)).min(sheet.rows.len().saturating_sub(1)));
    let rest = Text::from_iter(chosen.into_iter().flat_map(|row| columns.rest(&sheet.headings, &row.cells)));
    let [above, between, below] =
        [headline.height(), about.height() + 1, rest.height()].map(|lines| Length(lines as u16));
    let [title, summary, tabs, table, detail, help] =
        Layout::vertical([above, between, Length(1), Fill(1), below, Length(1)]).areas(frame.area());
    frame.render_widget(headline, title);
    frame.render_widget(about, summary);
    let names = Tabs::new(view.subject.tabs().iter().map(|tab| format!("{tab:?}"))).padding("", "").divider("  ");
    frame.render_widget(names.select(view.subject.tabs().iter().position(|tab| *tab == view.tab)), tabs);

    let tall = |lines: Vec<String>| {
        let height = lines.len() as u16;
        Row::new([Text::from_iter(lines)]).height(height)
    };
    let rows = sheet.rows.iter().map(|sheet::Row { cells, alarm, .. }| {
        tall(columns.lines(cells)).style(match alarm {
            Alarm::None => Style::new(),
            Alarm::Warning => Style::new().yellow(),
            Alarm::Failure => Style::new().red(),
        })
    });
    let rows = Table::new(rows, [Fill(1)]).header(tall(columns.lines(&sheet.headings)).bold());
    frame.render_stateful_widget(rows.row_highlight_style(Style::new().reversed()), table, cursor);
    frame.render_widget(rest, detail);
    let keys = match is_typing {
        true => format!("filter: {}▏", view.filter),
        false => {
            format!("enter open · esc back · tab next list · s sort: {} · / filter {} · q quit", view.sort, view.filter)
        }
    };
    frame.render_widget(Line::from(visible(&keys)).dim(), help);
}

impl Columns {
    fn of(sheet: &Sheet, width: usize) -> Self {
        let widest = |at: usize| {
            sheet
                .rows
                .iter()
                .map(|row| visible(&row.cells[at]).chars().count())
                .fold(sheet.headings[at].len(), usize::max)
        };
        let (count, mut left) = (sheet.headings.len() - usize::from(sheet.ends_in_prose()), width);
        let widths = Vec::from_iter((0..count).map_while(|at| {
            let own = widest(at).min(width / 2);
            left = left.checked_sub(own)?.saturating_sub(GAP);
            Some(own)
        }));
        let is_beside =
            count == 0 || sheet.ends_in_prose() && widths.len() == count && left >= widest(count).min(LEAST_PROSE);
        Self { widths, count, indent: if is_beside { width - left } else { GAP }, is_beside, width }
    }

    fn lines(&self, cells: &[impl AsRef<str>]) -> Vec<String> {
        let cell = |(cell, width): (&str, &usize)| format!("{:1$}", shortened(&visible(cell), *width), width + GAP);
        let mut first: String = cells.iter().map(AsRef::as_ref).zip(&self.widths).map(cell).collect();
        let prose = cells.get(self.count).map_or("", AsRef::as_ref);
        let mut prose = wrapped(prose, self.width.saturating_sub(self.indent)).into_iter();
        if self.is_beside {
            first.extend(prose.next());
        }
        [first].into_iter().chain(prose.map(|line| " ".repeat(self.indent) + &line)).collect()
    }

    /// The cells that `lines` leaves out or shortens.
    fn rest(&self, headings: &[&str], cells: &[String]) -> Vec<String> {
        let is_cut =
            |at: &usize| self.widths.get(*at).is_none_or(|width| visible(&cells[*at]).chars().count() > *width);
        let cut = Vec::from_iter((0..self.count).filter(is_cut).map(|at| format!("{} {}", headings[at], cells[at])));
        wrapped(&cut.join(" · "), self.width)
    }
}

/// Wraps what follows a label and its gap, and keeps the space below the label free.
fn hanging(line: &str, width: usize) -> Vec<String> {
    let text = line.split_once("  ").map_or(line, |(_, text)| text.trim_start());
    let mut label = visible(&line[..line.len() - text.len()]);
    let indent = label.chars().count();
    let lines = wrapped(text, width.saturating_sub(indent)).into_iter();
    lines.map(|line| std::mem::replace(&mut label, " ".repeat(indent)) + &line).collect()
}

/// Breaks at spaces where there are any.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let (text, mut lines) = (visible(text), Vec::new());
    let mut rest = text.trim_end();
    while let Some((end, next)) = rest.char_indices().nth(width.max(1)).filter(|_| lines.len() + 1 < MOST_LINES) {
        let at = if next == ' ' { end } else { rest[..end].rfind(' ').filter(|at| *at > 0).unwrap_or(end) };
        lines.push(rest[..at].to_owned());
        rest = rest[at..].trim_start();
    }
    lines.extend((!rest.is_empty()).then(|| shortened(rest, width)));
    lines
}

fn shortened(text: &str, width: usize) -> String {
    match text.chars().count() > width {
        true => text.chars().take(width.saturating_sub(1)).chain(['…']).collect(),
        false => text.to_owned(),
    }
}

#[test]
fn text_wraps_at_spaces_and_shows_where_it_was_cut() {
    assert_eq!(wrapped("it has waited für abcdefghij", 6), ["it has", "waited", "für", "abcdef", "ghij"]);
    assert_eq!(wrapped(&"x".repeat(99), 3).last().map(String::as_str), Some("xx…"));
    assert_eq!(hanging("cold  1 a, 2 b", 10), ["cold  1 a,", "      2 b"]);
    assert!(wrapped(" ", 0).is_empty());
}
