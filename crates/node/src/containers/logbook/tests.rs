use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

/// Of a native executable, which marks only what it logs by the SDK.
fn container(concurrency: u32, limit_bytes: usize) -> (Arc<LogBook>, Arc<ContainerLog>) {
    let book = Arc::new(LogBook::new(Duration::ZERO));
    let log = book.container("n1-1-1".into(), Unmarked::of(Runtime::Native, concurrency), limit_bytes);
    (book, log)
}

/// As it is once some of its runs were silent.
fn trusted(concurrency: u32) -> (Arc<LogBook>, Arc<ContainerLog>) {
    let (book, log) = container(concurrency, 1000);
    for _ in 0..DOUBTED_RUNS {
        assert!(!log.was_silent("before", Some(0)));
    }
    (book, log)
}

fn end(log: &ContainerLog, activation: &str) {
    log.end(Stream::Stdout, activation);
    log.end(Stream::Stderr, activation);
}

fn text(line: &str) -> &str {
    line.split_once(" ").unwrap_or_default().1.trim_start()
}

#[tokio::test]
async fn lines_are_taken_when_both_streams_have_ended() {
    let (_book, log) = container(4, 1000);
    log.run_begins("a");
    let taken = tokio::spawn({
        let log = log.clone();
        async move { log.take("a", Some(1)).await }
    });
    tokio::task::yield_now().await;
    log.line(Stream::Stdout, Some("a"), "hello");
    end(&log, "a");
    let lines = taken.await.unwrap_or_default();
    assert_eq!(lines.iter().map(|line| text(line)).collect::<Vec<_>>(), ["stdout: hello"]);
}

#[tokio::test]
async fn lines_of_a_child_are_not_counted_as_the_runs_own() {
    let (_book, log) = container(1, 1000);
    log.run_begins("a");
    log.line(Stream::Stdout, None, "a child's");
    let taken = tokio::spawn({
        let log = log.clone();
        async move { log.take("a", Some(1)).await }
    });
    tokio::task::yield_now().await;
    // The reader lags behind.
    log.line(Stream::Stdout, Some("a"), "its own");
    end(&log, "a");
    let lines = taken.await.unwrap_or_default();
    assert_eq!(lines.iter().map(|line| text(line)).collect::<Vec<_>>(), ["stdout: a child's", "stdout: its own"]);
}

#[tokio::test(start_paused = true)]
async fn what_a_run_wrote_at_its_beginning_is_there_minutes_later_whatever_others_wrote_meanwhile() {
    let (_book, log) = container(2, 1000);
    log.run_begins("long");
    log.line(Stream::Stdout, Some("long"), "it begins");
    tokio::time::advance(Duration::from_secs(300)).await;
    log.run_begins("short");
    log.line(Stream::Stdout, Some("short"), "hello");
    end(&log, "long");
    assert_eq!(
        log.take("long", Some(1)).await.iter().map(|line| text(line)).collect::<Vec<_>>(),
        ["stdout: it begins"]
    );
}

#[tokio::test]
async fn lines_that_wait_do_not_make_way_for_those_of_runs_that_have_taken_theirs() {
    let (book, log) = container(2, 1000);
    log.run_begins("long");
    log.line(Stream::Stdout, Some("long"), "it begins");
    for n in 0..3 * MOST_ACTIVATIONS {
        let short = format!("short-{n}");
        log.run_begins(&short);
        log.line(Stream::Stdout, Some(&short), "hello");
        assert_eq!(book.lines(&short, None).len(), 1);
    }
    assert!(book.pages.lock().order.len() <= 2 * MOST_ACTIVATIONS);
    assert_eq!(book.lines("long", None).len(), 1);
}

#[tokio::test]
async fn a_line_that_names_an_activation_of_another_container_is_not_believed() {
    let (book, log) = container(4, 1000);
    log.line(Stream::Stdout, Some("stranger"), "forged");
    end(&log, "stranger");
    assert!(book.lines("stranger", None).is_empty());
    log.run_begins("a");
    log.line(Stream::Stdout, Some("stranger"), "forged");
    assert!(log.take("a", Some(0)).await.is_empty());
}

#[tokio::test]
async fn an_end_mark_without_a_name_ends_the_only_run_and_is_no_line() {
    let ((_book, alone), (_other, shared)) = (container(1, 1000), container(2, 1000));
    alone.run_begins("a");
    alone.line(Stream::Stdout, None, "mine");
    alone.line(Stream::Stdout, None, END_MARK);
    alone.line(Stream::Stderr, None, END_MARK);
    let lines = alone.take("a", None).await;
    assert!(lines.len() == 1 && lines[0].ends_with("mine"), "{lines:?}");
    shared.run_begins("b");
    shared.line(Stream::Stdout, None, END_MARK);
    assert!(shared.take("b", Some(0)).await.is_empty());
}

#[tokio::test]
async fn lines_beyond_the_limit_are_counted_and_cut() {
    let (_book, log) = container(1, 100);
    log.run_begins("a");
    for _ in 0..3 {
        log.line(Stream::Stdout, Some("a"), "a line of about eighty bytes with its stamp before it, or so");
    }
    end(&log, "a");
    let lines = log.take("a", Some(3)).await;
    assert!(lines.len() == 2 && lines[1].contains("2 more lines were cut"), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn lines_that_the_runtime_has_counted_and_that_never_arrive_are_said_to_be_missing() {
    for arrived in 0..2 {
        let (_book, log) = container(1, 1000);
        log.run_begins("a");
        (0..arrived).for_each(|_| log.line(Stream::Stdout, Some("a"), "hello"));
        let lines = log.take("a", Some(3)).await;
        assert!(lines[arrived].contains(&format!("[{} lines are missing", 3 - arrived)), "{lines:?}");
    }
}

#[tokio::test]
async fn a_line_without_a_mark_belongs_to_the_only_run_or_to_none() {
    let ((_book, alone), (_other, shared)) = (container(1, 1000), container(2, 1000));
    for (log, expected) in [(alone, &["stdout: whose?"][..]), (shared, &[])] {
        log.run_begins("a");
        log.line(Stream::Stdout, None, "whose?");
        assert!(!log.was_silent("a", Some(0)), "though it wrote nothing itself");
        let lines = log.take("a", Some(0)).await;
        assert_eq!(lines.iter().map(|line| text(line)).collect::<Vec<_>>(), expected);
    }
}

#[tokio::test]
async fn what_was_read_for_a_run_that_was_turned_away_is_in_no_record() {
    let (_book, log) = container(1, 1000);
    log.run_begins("a");
    // Its process ends, which the next run's sender has not heard of.
    log.run_begins("b");
    log.line(Stream::Stderr, None, "last words of a");
    log.run_never_began("b");
    assert!(log.take("b", None).await.is_empty());
}

#[tokio::test]
async fn a_container_that_was_silent_is_believed_until_it_writes_something() {
    for concurrency in [1, 2] {
        let (book, log) = trusted(concurrency);
        log.run_begins("a");
        assert!(log.was_silent("a", Some(0)));
        assert!(!log.was_silent("a", Some(1)) && !log.was_silent("a", None), "there are lines, or may be");
        // It comes too late for its record, and must not be in the next one.
        log.line(Stream::Stdout, None, "late");
        assert!(book.lines("a", None).is_empty(), "nobody would take them");
        log.run_begins("b");
        assert!(!log.was_silent("b", Some(0)));
        assert!(log.take("b", Some(0)).await.is_empty());
    }
}

#[tokio::test]
async fn what_is_written_after_a_record_was_made_is_in_no_other() {
    let (book, log) = container(1, 1000);
    log.run_begins("a");
    assert!(log.take("a", Some(0)).await.is_empty());
    log.line(Stream::Stdout, None, "by a child");
    log.line(Stream::Stdout, Some("a"), "by a thread");
    assert!(book.lines("a", None).is_empty(), "nobody would take them");
    log.run_begins("b");
    assert!(log.take("b", Some(0)).await.is_empty());
}

#[tokio::test]
async fn a_peer_that_asks_gets_its_runs_lines_and_those_of_nobody_once() {
    let (book, log) = container(2, 1000);
    log.line(Stream::Stdout, None, "loading");
    log.run_begins("a");
    log.line(Stream::Stdout, Some("a"), "its own");
    book.leave("a", &log, Some(1));
    end(&log, "a");
    let lines = book.fetch("a").await;
    let expected = ["stdout: its own", "stdout: [unattributed] loading"];
    assert_eq!(lines.iter().map(|line| text(line)).collect::<Vec<_>>(), expected);
    assert!(book.fetch("a").await.is_empty() && book.fetch("unknown").await.is_empty());

    log.run_begins("b");
    log.line(Stream::Stdout, Some("b"), "last words");
    book.leave("b", &log, None);
    drop(log);
    assert_eq!(book.fetch("b").await.len(), 1, "its container is gone meanwhile");
}

#[tokio::test]
async fn lines_that_no_record_took_make_room_for_newer_ones_and_say_so() {
    let (_book, log) = container(2, 1000);
    for number in 0..MOST_UNATTRIBUTED + 7 {
        log.line(Stream::Stderr, None, &number.to_string());
    }
    let lines = log.take("a", Some(0)).await;
    assert_eq!(lines.len(), MOST_UNATTRIBUTED + 1);
    assert_eq!(
        (text(&lines[0]), text(&lines[1])),
        ("stderr: [unattributed] [7 lines dropped]", "stderr: [unattributed] 7")
    );
    assert!(log.take("b", Some(0)).await.is_empty());
}

/// Counts what is logged.
struct Logged(Arc<AtomicUsize>);

impl tracing::Subscriber for Logged {
    fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
        true
    }

    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }

    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}

    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}

    fn event(&self, _: &tracing::Event<'_>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn enter(&self, _: &tracing::span::Id) {}

    fn exit(&self, _: &tracing::span::Id) {}
}

#[test]
fn of_what_a_container_wrote_after_its_last_record_only_the_end_is_logged() {
    let (_book, log) = container(2, 1000);
    for _ in 0..MOST_UNATTRIBUTED {
        log.line(Stream::Stderr, None, "nobody's");
    }
    let count = Arc::new(AtomicUsize::new(0));
    tracing::subscriber::with_default(Logged(count.clone()), || drop(log));
    // And one that says how many more there were.
    assert_eq!(count.load(Ordering::Relaxed), MOST_LOGGED + 1);
}

#[tokio::test(start_paused = true)]
async fn the_first_lines_of_a_long_run_are_there_at_its_end() {
    let longest_run = Duration::from_hours(1);
    let book = Arc::new(LogBook::new(longest_run));
    let log = book.container("n1-1-1".into(), Unmarked::Containers, 1000);
    log.run_begins("long");
    log.line(Stream::Stdout, Some("long"), "at its beginning");
    tokio::time::advance(longest_run).await;
    // Whatever comes new makes room of what is old.
    log.run_begins("other");
    log.line(Stream::Stdout, Some("other"), "hello");
    end(&log, "long");
    let lines = log.take("long", Some(1)).await;
    assert_eq!(lines.iter().map(|line| text(line)).collect::<Vec<_>>(), ["stdout: at its beginning"]);
}

#[tokio::test]
async fn in_a_full_book_the_namespace_that_prints_most_loses_its_lines() {
    let (book, quiet) = container(1, 1000);
    quiet.run_begins("job");
    quiet.line(Stream::Stdout, None, "half done");
    let loud = book.container("n1-1-2".into(), Unmarked::TheRuns, 2 << 20);
    loud.set_namespace("lab");
    for (runs, line) in [(70, "x".repeat(1 << 20)), (MOST_ACTIVATIONS, "x".to_owned())] {
        for n in 0..runs {
            loud.run_begins(&format!("{n} of {runs}"));
            loud.line(Stream::Stdout, None, &line);
        }
        assert_eq!([book.peek("job", 0).len(), book.peek("0 of 70", 0).len()], [1, 0]);
    }
    assert!(book.pages.lock().by_activation.len() <= MOST_ACTIVATIONS);
}
