//! Shortens the output of a failed start, in which each readiness check may have caused the same traceback.

use std::collections::HashSet;

/// So many lines in a row have to have come before. Different tracebacks share single lines.
const LEAST_RUN: usize = 4;

/// Replaces each run of lines that has come before by their count. Digits are ignored, since lines have times and ports.
pub(super) fn shown_once(lines: &[&str]) -> Vec<String> {
    let keys = Vec::from_iter(lines.iter().map(|line| line.replace(|c: char| c.is_ascii_digit(), "")));
    let mut seen = HashSet::new();
    let mut kept = Vec::from_iter(lines.iter().map(Some));
    for (at, run) in keys.windows(LEAST_RUN).enumerate() {
        let is_new = seen.insert(run);
        if !is_new {
            kept[at..at + LEAST_RUN].fill(None);
        }
    }
    let shown = |group: &[Option<&&str>]| match group {
        [Some(line)] => (**line).to_owned(),
        repeated => format!("({} more lines like those above)", repeated.len()),
    };
    kept.chunk_by(|one, next| one.is_none() && next.is_none()).map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_traceback_is_shown_once_and_another_one_whole() {
        let lines = Vec::from_iter("t1 a b Key t2 a b Key t3 a b Key - t4 a Type".split(' '));
        assert_eq!(shown_once(&lines).join(" "), "t1 a b Key (8 more lines like those above) - t4 a Type");
    }
}
