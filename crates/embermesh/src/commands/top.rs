//! `embermesh top`: the live page's figures in a terminal. This file has its keys; `sheet` reads a view, and `screen` draws it.

mod screen;
mod sheet;

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use embermesh_types::overview::SORTS;
use ratatui::termion::event::Key;
use ratatui::termion::input::TermRead as _;
use ratatui::widgets::TableState;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{CommandError, Exit};
use crate::commands::cli::{Format, TopArgs};
use crate::commands::client::{Answer, Client};
use crate::commands::output::{Output, table};
use crate::lab::harness::interruption;
use sheet::{Sheet, View};

const LEAST_PAUSE: Duration = Duration::from_secs(1);
const PAGE_ROWS: u16 = 20;

#[derive(Default)]
struct Top {
    view: View,
    /// The views that led here.
    trail: Vec<View>,
    sheet: Sheet,
    cursor: TableState,
    is_typing: bool,
    /// Why the sheet is not up to date.
    trouble: Option<String>,
}

pub(super) async fn run(
    client: &Client,
    TopArgs { sort, filter, minutes }: TopArgs,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let view = View { sort, filter, minutes, ..View::default() };
    let answer = overview(client, &view.query()).await?;
    let sheet = view.sheet(client, answer.parse()?).await?;
    if output.format == Format::Json || !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        output.answer(&answer.body, || {
            format!(
                "{}\n\n{}",
                sheet.summary.join("\n"),
                table(&sheet.headings, sheet.rows.into_iter().map(|row| row.cells))
            )
        })?;
        return Ok(Exit::Ok);
    }
    let (mut interrupted, mut terminal) = (std::pin::pin!(interruption()?), screen::open()?);
    let (typed, mut keys) = mpsc::channel(64);
    std::thread::spawn(move || io::stdin().keys().map_while(Result::ok).try_for_each(|key| typed.blocking_send(key)));
    let read = |view: View, pause| {
        Box::pin(async move {
            sleep(pause).await;
            view.read(client).await
        })
    };
    let mut reading = read(view.clone(), LEAST_PAUSE);
    let mut top = Top { view, sheet, ..Top::default() };
    loop {
        terminal.draw(|frame| screen::draw(frame, &mut top))?;
        tokio::select! {
            _ = &mut interrupted => return Ok(Exit::Ok),
            sheet = &mut reading => {
                top.trouble = sheet.map(|sheet| top.show(sheet)).err().map(|error| error.to_string());
                reading = read(top.view.clone(), top.sheet.refresh.max(LEAST_PAUSE));
            }
            key = keys.recv() => {
                let before = top.view.clone();
                if !key.is_some_and(|key| top.press(key)) {
                    return Ok(Exit::Ok);
                }
                if top.view != before {
                    (top.sheet.rows, top.cursor) = Default::default();
                    reading = read(top.view.clone(), Duration::ZERO);
                }
            }
        }
    }
}

pub(super) async fn overview(client: &Client, query: &str) -> Result<Answer, CommandError> {
    Ok(client.get(&format!("/mesh/v1/overview?{query}")).await?)
}

impl Top {
    /// Below the first row, the cursor follows its row when that moves.
    fn show(&mut self, sheet: Sheet) {
        let chosen = self
            .cursor
            .selected()
            .filter(|at| *at > 0)
            .and_then(|at| self.sheet.rows.get(at))
            .filter(|row| row.leads_to.is_some());
        let moved = chosen.and_then(|chosen| sheet.rows.iter().position(|row| row.cells[0] == chosen.cells[0]));
        self.cursor.select(moved.or(self.cursor.selected()));
        self.sheet = sheet;
    }

    /// Returns whether to go on.
    fn press(&mut self, key: Key) -> bool {
        let view = &mut self.view;
        match key {
            Key::Ctrl('c') => return false,
            Key::Char('\n') if self.is_typing => self.is_typing = false,
            Key::Char(letter) if self.is_typing => view.filter.push(letter),
            Key::Backspace if self.is_typing => drop(view.filter.pop()),
            Key::Esc if self.is_typing || !view.filter.is_empty() => (self.is_typing, view.filter) = Default::default(),
            Key::Char('q') => return false,
            Key::Char('/') => self.is_typing = true,
            Key::Char('s') => view.sort = after(&SORTS, view.sort.as_str()).to_owned(),
            Key::Char('\t') => view.tab = after(view.subject.tabs(), view.tab),
            Key::Down | Key::Char('j') => self.cursor.select_next(),
            Key::Up | Key::Char('k') => self.cursor.select_previous(),
            Key::PageDown => self.cursor.scroll_down_by(PAGE_ROWS),
            Key::PageUp => self.cursor.scroll_up_by(PAGE_ROWS),
            Key::Home | Key::Char('g') => self.cursor.select_first(),
            Key::End | Key::Char('G') => self.cursor.select_last(),
            Key::Esc | Key::Left | Key::Backspace => *view = self.trail.pop().unwrap_or_else(|| view.clone()),
            Key::Char('\n') | Key::Right => {
                if let Some(subject) = self.cursor.selected().and_then(|at| self.sheet.rows.get(at)?.leads_to.clone()) {
                    let next = View { tab: subject.tabs()[0], subject, filter: String::new(), ..view.clone() };
                    self.trail.push(std::mem::replace(view, next));
                }
            }
            _ => {}
        }
        true
    }
}

fn after<T: Copy + PartialEq>(all: &[T], present: T) -> T {
    all[all.iter().position(|one| *one == present).map_or(0, |at| (at + 1) % all.len())]
}
