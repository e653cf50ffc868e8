//! Draws a sheet.

use std::io::{self, Write};

use ratatui::backend::TermionBackend;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::Layout;
use ratatui::style::{Style, Stylize as _};
use ratatui::termion::raw::IntoRawMode as _;
use ratatui::termion::screen::IntoAlternateScreen as _;
use ratatui::text::{Line, Text};
use ratatui::widgets::{Paragraph, Row, Table, Tabs, Wrap};
use ratatui::{Frame, Terminal};

use super::Top;
use crate::output::visible;

/// Dropping it restores the terminal.
pub(super) fn open() -> io::Result<Terminal<TermionBackend<impl Write>>> {
    Terminal::new(TermionBackend::new(io::stdout().into_raw_mode()?.into_alternate_screen()?))
}

pub(super) fn draw(frame: &mut Frame<'_>, Top { view, sheet, cursor, is_typing, trouble, .. }: &mut Top) {
    let heights = [Length(1), Length(sheet.summary.len() as u16 + 1), Length(1), Fill(1), Length(2), Length(1)];
    let [title, summary, tabs, table, detail, help] = Layout::vertical(heights).areas(frame.area());
    let headline = match trouble {
        Some(why) => Line::from(visible(&format!("NOT UP TO DATE: {why}"))).white().on_red(),
        None => Line::from(visible(&format!("embermesh top: {}", view.subject.title()))).bold(),
    };
    frame.render_widget(headline, title);
    frame.render_widget(Text::from_iter(sheet.summary.iter().map(|line| visible(line))), summary);
    let names = view.subject.tabs().iter().map(|tab| format!("{tab:?}"));
    frame.render_widget(Tabs::new(names).select(view.subject.tabs().iter().position(|tab| *tab == view.tab)), tabs);

    // A narrow terminal loses the last columns, and keeps the first ones whole.
    let mut left = usize::from(table.width);
    let widths = sheet.headings.iter().enumerate().map_while(|(at, heading)| {
        let widest =
            sheet.rows.iter().map(|row| visible(&row.cells[at]).chars().count()).fold(heading.len(), usize::max);
        let is_prose = at + 1 == sheet.headings.len() && left >= 20;
        let width = widest.min(if is_prose { left } else { usize::from(table.width / 2) });
        left = left.checked_sub(width)?.saturating_sub(2);
        Some(Length(width as u16))
    });
    let rows = sheet.rows.iter().map(|row| {
        Row::new(row.cells.iter().map(|cell| visible(cell))).style(if row.is_alarming {
            Style::new().red()
        } else {
            Style::new()
        })
    });
    let rows = Table::new(rows, widths).header(Row::new(sheet.headings.clone()).bold()).column_spacing(2);
    cursor.selected_mut().get_or_insert(0);
    frame.render_stateful_widget(rows.row_highlight_style(Style::new().reversed()), table, cursor);
    let prose = cursor.selected().and_then(|at| sheet.rows.get(at)?.cells.last()).filter(|last| last.len() > 20);
    frame.render_widget(
        Paragraph::new(prose.map(|text| visible(text)).unwrap_or_default()).wrap(Wrap { trim: true }),
        detail,
    );
    let keys = match is_typing {
        true => format!("filter: {}▏", view.filter),
        false => {
            format!("enter open · esc back · tab next list · s sort: {} · / filter {} · q quit", view.sort, view.filter)
        }
    };
    frame.render_widget(Line::from(visible(&keys)).dim(), help);
}
