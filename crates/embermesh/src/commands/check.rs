//! `chaos check`: checks a run's report or the agents' history files offline.

use embermesh_chaos::checks;
use embermesh_node::telemetry::history;

use super::{CommandError, Exit};
use crate::commands::cli::CheckArgs;
use crate::commands::output::Output;
use crate::lab::chaos::command;

pub(super) fn run(args: &CheckArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let CheckArgs { files, unfinished, timeline } = args;
    match files.as_slice() {
        [folder] if folder.is_dir() && *unfinished => {
            let said = "a report already records which agents were killed: leave --unfinished out";
            return Err(CommandError::Usage(said.to_owned()));
        }
        [folder] if folder.is_dir() => return command::check(folder, timeline.as_deref(), output),
        _ => {}
    }
    if timeline.is_some() {
        let said = "a time line can't be drawn from histories alone: give a report's folder, or leave --timeline out";
        return Err(CommandError::Usage(said.to_owned()));
    }
    if let Some(folder) = files.iter().find(|file| file.is_dir()) {
        let said = format!("{} is a folder: give one report alone, or files only", folder.display());
        return Err(CommandError::Usage(said));
    }
    let judgement = history::judge(files).map_err(|e| CommandError::Input(e.to_string()))?;
    for file in &judgement.unfinished {
        let said = format!("{} lacks its end: its agent was killed or still runs, or it was cut off", file.display());
        if !unfinished {
            return Err(CommandError::Input(format!(
                "{said}. Give the whole file; or --unfinished to judge what is there"
            )));
        }
        output.remark(&said);
    }
    output.remark(&format!("{} records of {} files", judgement.records.len(), files.len()));

    if !judgement.has_one_clock {
        output.remark("the histories have no common clock, so each is judged alone");
    }
    let exit = command::print_verdicts(&checks::of_histories(&judgement), output)?;
    if judgement.records.is_empty() {
        output.remark("error: nothing could be judged: the input has no records");
        return Ok(Exit::Failure);
    }
    Ok(exit)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::PathBuf;

    use super::*;
    use crate::commands::cli::Format;

    const HEADER: &str = r#"{"embermesh_history":1,"node":"n1","wall_us":1,"at":1}"#;
    const END: &str = r#"{"embermesh_history":1,"node":"n1","wall_us":2,"at":2,"ended":true}"#;
    const BEGAN: &str = r#"{"at":1,"node":"n1","epoch":1,"step":1,"what":{"began":{"accepts_us":1,"late_after_us":1,"max_hold_us":1,"memory_mb":1}}}"#;

    fn check(files: &[PathBuf], unfinished: bool) -> Result<(Exit, String), CommandError> {
        let (mut answers, mut remarks) = (Vec::new(), Vec::new());
        let args = CheckArgs { files: files.to_vec(), unfinished, timeline: None };
        let exit = run(&args, &mut Output::new(Format::Table, &mut answers, &mut remarks))?;
        Ok((exit, String::from_utf8([answers, remarks].concat()).unwrap()))
    }

    #[test]
    fn a_missing_or_empty_history_is_named_and_so_is_a_folder_that_is_no_report() {
        let folder = tempfile::tempdir().unwrap();
        let (missing, empty) = (folder.path().join("missing"), folder.path().join("empty"));
        std::fs::write(&empty, "").unwrap();
        for (files, said) in [
            (vec![missing], "missing"),
            (vec![empty.clone()], "empty: no agent"),
            (vec![folder.path().to_owned()], "not a report"),
            (vec![empty, folder.path().to_owned()], "is a folder"),
        ] {
            let error = check(&files, false).unwrap_err().to_string();
            assert!(error.contains(said), "{error}");
        }
    }

    #[test]
    fn a_history_that_lacks_its_end_is_an_error_unless_that_is_asked_for() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("n1.history");
        for half in ["", &BEGAN[..40]] {
            std::fs::write(&file, format!("{HEADER}\n{BEGAN}\n{half}")).unwrap();
            let error = check(std::slice::from_ref(&file), false).unwrap_err();
            let said = error.to_string();
            assert_eq!(error.exit(), Exit::Failure, "{said}");
            for words in ["n1.history lacks its end", "cut off", "--unfinished"] {
                assert!(said.contains(words), "no `{words}` in: {said}");
            }
            let (exit, text) = check(std::slice::from_ref(&file), true).unwrap();
            assert!(exit == Exit::Ok && text.contains("lacks its end") && text.contains("1 records"), "{text}");
        }
    }

    #[test]
    fn histories_without_a_record_are_not_judged_and_no_success() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("n1.history");
        std::fs::write(&file, format!("{HEADER}\n{END}\n")).unwrap();
        let (exit, text) = check(&[file], false).unwrap();
        assert!(exit == Exit::Failure && text.contains("nothing could be judged"), "{text}");
        assert!(text.contains("0 promises held"), "{text}");
    }

    #[test]
    fn what_records_alone_can_not_tell_and_what_was_not_put_to_the_test_is_never_said_to_hold() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("n1.history");
        let ended = |step: u64| {
            let activation = format!("{step:032x}");
            format!(
                r#"{{"at":{step},"node":"n1","epoch":1,"step":{step},"what":{{"ended":{{"activation":"{activation}","end":"answered"}}}}}}"#
            )
        };
        std::fs::write(&file, format!("{HEADER}\n{BEGAN}\n{}\n{END}\n", ended(2))).unwrap();
        let (exit, text) = check(&[file], false).unwrap();
        assert_eq!(exit, Exit::Ok, "{text}");
        let line = |name: &str| text.lines().find(|line| line.starts_with(name)).unwrap().to_owned();
        assert!(line("the history is faithful").contains("not judged"), "{text}");
        for name in
            ["A1_started_at_most_once", "L3_holder_stops", "Q1_fair_share", "R7_veto_bounded", "M1_memory_within_limit"]
        {
            let line = line(name);
            assert!(line.contains("not exercised") && line.contains("0 × "), "{text}");
        }
        assert!(
            line("A4_every_request_answered").contains("records don't tell that each activation has an end"),
            "{text}"
        );
        assert!(text.contains("1 promise held"), "of the activation's end: {text}");
    }

    #[test]
    fn a_history_that_is_given_twice_breaks_no_promise() {
        let folder = tempfile::tempdir().unwrap();
        let [file, copy] = ["n1.history", "copy"].map(|name| folder.path().join(name));
        for file in [&file, &copy] {
            std::fs::write(file, format!("{HEADER}\n{BEGAN}\n{END}\n")).unwrap();
        }
        let said = check(&[file, copy], false).unwrap_err().to_string();
        assert!(
            said.contains("n1.history both contain n1's epoch") && said.contains("give each history once"),
            "{said}"
        );
    }

    #[test]
    fn a_history_is_judged_however_an_editor_has_saved_it() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("n1.history");
        for text in [
            format!("{HEADER}\n{BEGAN}\n{END}\n\n"),
            format!("{HEADER}\n\n{BEGAN}\n{END}"),
            format!("\u{feff}{HEADER}\r\n{BEGAN}\r\n{END}\r\n \r\n"),
        ] {
            std::fs::write(&file, &text).unwrap();
            let (exit, said) = check(std::slice::from_ref(&file), false).unwrap();
            assert!(exit == Exit::Ok && said.contains("1 records"), "{text:?}: {said}");
        }
    }

    #[test]
    fn every_promise_of_the_protocol_is_listed_whether_histories_tell_of_it_or_not() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("n1.history");
        std::fs::write(&file, format!("{HEADER}\n{BEGAN}\n{END}\n")).unwrap();
        let (_, text) = check(&[file], false).unwrap();
        let protocol = include_str!("../../../../docs/internals/protocol.md");
        let rows = protocol.lines().filter_map(|line| line.strip_prefix("| ")?.split(' ').next());
        let promises: Vec<&str> =
            rows.filter(|name| name.starts_with(|c: char| c.is_ascii_uppercase()) && name.contains('_')).collect();
        assert!(promises.contains(&"A5_accepted_has_one_outcome"), "{promises:?}");
        for name in promises {
            assert!(text.lines().any(|line| line.starts_with(name)), "{name} is not in:\n{text}");
        }
    }
}
