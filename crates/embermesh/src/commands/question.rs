//! The question before a step that can't be undone.

use std::io::{BufRead as _, BufReader, IsTerminal as _, stdin};

use crate::commands::output::stdio;

/// Asks on the terminal whether to go on. Returns `None` without a terminal: a script's input is never read as an answer.
pub(crate) fn goes_on() -> Option<bool> {
    if !stdin().is_terminal() {
        return None;
    }
    eprint!("Go on? [y/N] ");
    let mut answer = String::new();
    Some(
        BufReader::new(stdio::stdin()).read_line(&mut answer).is_ok()
            && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"),
    )
}

/// Goes on at once without a terminal.
pub(crate) fn await_enter(prompt: &str) {
    if stdin().is_terminal() {
        eprint!("{prompt} ");
        BufReader::new(stdio::stdin()).read_line(&mut String::new()).ok();
    }
}
