#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use embermesh_core::history::Fact;
use embermesh_core::time::SECOND;
use embermesh_core::{ActionId, ActionSpec, ActivationId, Config, Epoch, Input, Node, Output, Revision, RunId};

use super::read::{Boots, read};
use super::*;

/// A node that accepts one activation and starts a container for it.
fn play(file: &HistoryFile, epoch: u64) {
    let spec = Arc::new(ActionSpec {
        action: ActionId::new("guest", "hello"),
        revision: Revision { counter: 1, node: NodeId::new("n1") },
        concurrency: 1,
        memory_mb: 256,
        timeout_us: 1_000,
        idempotent: false,
        start_timeout_us: 120_000_000,
        constraints: Default::default(),
    });
    let mut node = Node::new(NodeId::new("n1"), Epoch(epoch), Arc::new(Config::default()), 1).with_history();
    let activation = ActivationId(u128::MAX - u128::from(epoch));
    let inputs = [
        Input::InvokeRequested { activation, spec, body_bytes: 1, attempt: 0, journaled: false, container: None },
        Input::ContainerCreated { container: 1 },
        Input::ContainerReady { container: 1 },
    ];
    for (n, input) in inputs.into_iter().enumerate() {
        let mut outputs = Vec::new();
        node.handle(Time(2_000_000 + n as u64), input, &mut outputs);
        for output in outputs {
            if let Output::History(record) = output {
                file.write(&record);
            }
        }
    }
}

fn is_whole(path: &Path) -> bool {
    judge(&[path.to_owned()]).unwrap().unfinished.is_empty()
}

#[test]
fn a_history_that_was_written_is_read_and_judged_with_all_its_lives() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("history");
    play(&HistoryFile::open(&path, &NodeId::new("n1"), &Clock::default()).unwrap(), 1);
    let killed = fs::read_to_string(&path).unwrap() + "{\"at\":20000";
    fs::write(&path, killed).unwrap();
    assert!(!is_whole(&path), "half a line at the end is told of");
    let next = HistoryFile::open(&path, &NodeId::new("n1"), &Clock::default()).unwrap();
    play(&next, 2);
    next.end();
    assert!(is_whole(&path), "another life went on behind it");
    let judgement = judge(&[path]).unwrap();
    assert!(judgement.records.len() > 10, "{judgement:?}");
    assert_eq!(judgement.violations, []);
}

#[test]
fn a_history_that_lacks_its_end_is_told_of_whichever_whole_line_it_was_cut_behind() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("history");
    let file = HistoryFile::open(&path, &NodeId::new("n1"), &Clock::default()).unwrap();
    play(&file, 1);
    file.end();
    assert!(is_whole(&path));
    let text = fs::read_to_string(&path).unwrap();
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    for kept in 1..lines.len() {
        fs::write(&path, lines[..kept].concat()).unwrap();
        assert!(!is_whole(&path), "{kept} of {} lines", lines.len());
    }
}

#[test]
fn what_containers_saw_is_judged_between_the_steps_around_it() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("history");
    let file = HistoryFile::open(&path, &NodeId::new("n1"), &Clock::default()).unwrap();
    play(&file, 1);
    let enters = |at: u64, run: u64| {
        let (node, what) = (NodeId::new("n1"), Fact::Entered { container: 1, run: RunId(run) });
        file.write(&Record { at: Time(at), node, epoch: Epoch(1), step: 0, what });
    };
    // Before the container was made nothing is known of its slots.
    enters(1_999_999, 7);

    assert_eq!(judge(std::slice::from_ref(&path)).unwrap().violations, []);
    enters(3_000_000, 8);
    enters(3_000_001, 9);
    let violation = judge(&[path]).unwrap().violations.remove(0).1;
    assert_eq!(violation.invariant, "L0_runs_within_slots");
}

#[test]
fn a_clock_that_runs_fast_is_tied_to_the_walls_again_and_again() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("history");
    let clock = Clock::with_drift(500_000);
    let file = HistoryFile::open(&path, &NodeId::new("n1"), &clock).unwrap();
    let record = |at: Time, what| Record { at, node: NodeId::new("n1"), epoch: Epoch(1), step: 0, what };
    file.write(&record(clock.now() + 10_000_000, Fact::Left { container: 1, run: RunId(1) }));
    let text = fs::read_to_string(&path).unwrap();
    assert_eq!(text.matches("embermesh_history").count(), 2, "{text}");
}

#[test]
fn what_nodes_of_one_host_did_keeps_its_order_although_the_wall_clock_was_set_meanwhile() {
    const HOUR_US: u64 = 3600 * SECOND;
    const NOON_US: u64 = 500_000 * HOUR_US;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("history");
    play(&HistoryFile::open(&path, &NodeId::new("n1"), &Clock::default()).unwrap(), 1);
    let text = fs::read_to_string(&path).unwrap();
    let records: Vec<&str> = text.lines().filter(|line| !line.contains("embermesh_history")).collect();
    // Each history is given as wall-clock time, monotonic time and boot id.
    let began = |histories: &[(u64, u64, &str)]| -> Vec<u64> {
        let mut boots = Boots::default();
        let first = |&(wall_us, steady_us, boot): &(u64, u64, &str)| {
            let (node, at, boot) = (NodeId::new("n1"), Time(2_000_000), boot.to_owned());
            let header = Header { embermesh_history: 1, node, wall_us, at, steady_us, boot, written: 0, ended: false };
            fs::write(&path, serde_json::to_string(&header).unwrap() + "\n" + &records.join("\n")).unwrap();
            read(&path, &mut boots).unwrap().0[0].0
        };
        let moments: Vec<_> = histories.iter().map(first).collect();
        moments.into_iter().map(|moment| boots.unix_us(moment)).collect()
    };
    // The clock is set back an hour between two starts a second apart. The later header wins in either order.
    let (one, two) = ((NOON_US, 7 * SECOND, "a"), (NOON_US - HOUR_US, 8 * SECOND, "a"));
    assert_eq!(began(&[one, two]), [NOON_US - HOUR_US - SECOND, NOON_US - HOUR_US]);
    assert_eq!(began(&[two, one]), [NOON_US - HOUR_US, NOON_US - HOUR_US - SECOND]);
    // For another or an unknown host, only the wall clock is available.
    for boot in ["b", ""] {
        assert_eq!(began(&[one, (NOON_US + 5, 1, boot)]), [NOON_US, NOON_US + 5]);
    }
}

#[test]
fn files_that_are_empty_or_of_another_version_or_lack_their_beginning_are_refused_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("n7.history");
    play(&HistoryFile::open(&path, &NodeId::new("n1"), &Clock::default()).unwrap(), 1);
    let text = fs::read_to_string(&path).unwrap();
    let without = |word: &str| -> String {
        text.lines().filter(|line| !line.contains(word)).map(|line| format!("{line}\n")).collect()
    };
    let (header, _) = text.split_once('\n').unwrap();
    let half = "{\"at\":2";
    let records = without("embermesh_history");
    for (content, said) in [
        (String::new(), "empty"),
        (text.replace("\"embermesh_history\":1", "\"embermesh_history\":9"), "version 9"),
        (records.clone(), "beginning is missing"),
        // Lines are missing before a repeated header, and in the middle.
        (without("\"began\""), "lacks the beginning of n1's epoch 1"),
        (without("\"made\""), "lines are missing"),
        (format!("{header}\n{half}\n{records}"), "line 2 of"),
        (format!("{header}\n{records}{half}\n{half}"), "is no record"),
    ] {
        fs::write(&path, content).unwrap();
        let error = judge(std::slice::from_ref(&path)).unwrap_err().to_string();
        assert!(error.contains(said) && error.contains("n7.history"), "{error}");
    }
}

#[test]
fn a_node_writes_into_no_file_that_is_not_its_own_history() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("n7.history");
    let open = || HistoryFile::open(&path, &NodeId::new("n1"), &Clock::default()).map(|_| ());
    let header = |version: u32, node: &str| {
        format!("{{\"embermesh_history\":{version},\"node\":\"{node}\",\"wall_us\":1,\"at\":1}}\n")
    };
    for (content, said) in [
        ("dear diary\n".to_owned(), "has no history header"),
        ("x".repeat(1 << 20), "has no history header"),
        (header(9, "n1"), "of version 9"),
        (header(1, "n2"), "of node n2"),
    ] {
        fs::write(&path, &content).unwrap();
        let error = open().unwrap_err().to_string();
        assert!(error.contains(said) && error.contains("n7.history") && error.contains("another file"), "{error}");
        assert_eq!(fs::read_to_string(&path).unwrap(), content, "it is not touched");
    }
    for content in [String::new(), header(1, "n1"), header(1, "n1")[..40].to_owned()] {
        fs::write(&path, &content).unwrap();
        // If one incarnation can continue the file, the next one can too.
        open().unwrap();
        open().unwrap();
        assert!(fs::read_to_string(&path).unwrap().starts_with(&content));
    }
}

#[test]
fn a_history_in_which_an_epoch_comes_again_is_flagged_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("history");
    play(&HistoryFile::open(&path, &NodeId::new("n1"), &Clock::default()).unwrap(), 7);
    let twice = fs::read_to_string(&path).unwrap();
    fs::write(&path, twice.clone() + &twice).unwrap();
    let violation = judge(&[path]).unwrap().violations.remove(0).1;
    assert_eq!(violation.invariant, "G2_epoch_never_regresses");
}

#[test]
fn a_file_that_is_no_history_is_an_error_that_names_the_line() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("history");
    fs::write(&path, "hello\n").unwrap();
    let error = judge(&[path]).unwrap_err().to_string();
    assert!(error.contains("line 1"), "{error}");
}
