//! Reads a container's output for activation records.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::errors::Error;
use bytes::Bytes;
use futures::StreamExt;
use tokio::time::sleep;

use super::Container;
use crate::docker::api::Api;
use crate::last_lines::LastLines;
use crate::logs::{END_MARK, LineParser, LogSink, Stream};
use crate::output_rate::Wait;

/// Delay before reattaching after the connection broke.
const ATTACH_AGAIN: Duration = Duration::from_secs(1);

pub(super) type Output = Pin<Box<dyn futures::Stream<Item = Result<LogOutput, Error>> + Send>>;

/// Forwards the container's output until it exits, and reattaches if the connection breaks. Output written in between
/// is missing from records, but is in the engine's own log.
pub(super) async fn read_lines(api: Api, container: Arc<Container>, output: Output) {
    let Some(id) = container.docker_id() else { return };
    let mut output = Some(output);
    loop {
        if let Some(output) = output.take() {
            read_output(container.last_lines.clone(), container.custom_image, output).await;
        }
        tokio::select! {
            _ = container.ended.wait() => return,
            () = container.removal.cancelled() => return,
            () = sleep(ATTACH_AGAIN) => {}
        }
        // A paused container writes nothing, and the engine refuses to attach to it.
        if !container.wants_pause.load(Ordering::Acquire) {
            output = api.attach(id).await.ok().map(|attached| attached.output);
        }
    }
}

pub(super) async fn read_output(lines: Arc<LastLines>, custom_image: bool, mut output: Output) {
    let mut streams =
        [Stream::Stdout, Stream::Stderr].map(|stream| (lines.new_rate(), Lines::new(stream, custom_image)));
    loop {
        let wait = streams.iter_mut().map(|(rate, _)| rate.wait()).fold(Wait::default(), Wait::or);
        let pieces = match wait.for_output(output.next()).await {
            Some(Some(Ok(LogOutput::StdOut { message } | LogOutput::Console { message }))) => [message, Bytes::new()],
            Some(Some(Ok(LogOutput::StdErr { message }))) => [Bytes::new(), message],
            Some(Some(Ok(LogOutput::StdIn { .. }))) | None => Default::default(),
            Some(Some(Err(_)) | None) => break,
        };
        for ((rate, stream), piece) in streams.iter_mut().zip(pieces) {
            stream.feed(&rate.pass(&piece), &*lines);
        }
    }
    for (mut rate, mut stream) in streams {
        stream.feed(&rate.finish(), &*lines);
        stream.finish(&*lines);
    }
}

/// One stream of a container.
struct Lines {
    parser: LineParser,
    /// The runtime is a third party's, and may write its end mark in the middle of a line.
    custom_image: bool,
    /// Trailing bytes that may be the start of an end mark.
    held: Vec<u8>,
}

impl Lines {
    fn new(stream: Stream, custom_image: bool) -> Self {
        Self { parser: LineParser::new(stream), custom_image, held: Vec::new() }
    }

    fn feed(&mut self, bytes: &[u8], sink: &dyn LogSink) {
        if !self.custom_image {
            return self.parser.feed(bytes, sink);
        }
        self.held.extend_from_slice(bytes);
        let mut rest = &self.held[..];
        while let Some(at) = rest.windows(END_MARK.len()).position(|found| found == END_MARK.as_bytes()) {
            let (line, marked) = rest.split_at(at);
            self.parser.feed(line, sink);
            // Put the mark on its own line.
            self.parser.finish(sink);
            let (mark, after) = marked.split_at(END_MARK.len());
            self.parser.feed(mark, sink);
            rest = after;
        }
        let begun = (1..END_MARK.len()).rev().find(|length| rest.ends_with(&END_MARK.as_bytes()[..*length]));
        let (whole, begun) = rest.split_at(rest.len() - begun.unwrap_or(0));
        self.parser.feed(whole, sink);
        self.held = begun.to_vec();
    }

    fn finish(&mut self, sink: &dyn LogSink) {
        self.parser.feed(&std::mem::take(&mut self.held), sink);
        self.parser.finish(sink);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[derive(Debug, Default)]
    struct Kept(Mutex<Vec<String>>);

    impl LogSink for Kept {
        fn line(&self, _: Stream, activation: Option<&str>, text: &str) {
            assert_eq!(activation, None);
            self.0.lock().unwrap().push(text.to_owned());
        }

        fn end(&self, _: Stream, activation: &str) {
            panic!("{activation} ends");
        }
    }

    fn read(custom_image: bool, pieces: &[&[u8]]) -> Vec<String> {
        let (kept, mut lines) = (Kept::default(), Lines::new(Stream::Stdout, custom_image));
        pieces.iter().for_each(|piece| lines.feed(piece, &kept));
        lines.finish(&kept);
        kept.0.into_inner().unwrap()
    }

    #[test]
    fn an_end_mark_behind_an_open_line_has_a_line_of_its_own_however_it_comes_in_pieces() {
        let text = format!("one\ntwo{END_MARK}\n{END_MARK}\nXXX_THE\nXX{END_MARK}\nthree XXX");
        let lines = ["one", "two", END_MARK, END_MARK, "XXX_THE", "XX", END_MARK, "three XXX"];
        for length in 1..=text.len() {
            assert_eq!(read(true, &text.as_bytes().chunks(length).collect::<Vec<_>>()), lines, "{length} bytes each");
        }
        let long = format!("{}{END_MARK}\n", "x".repeat(200_000));
        assert_eq!(read(true, &[long.as_bytes()]).pop().unwrap(), END_MARK, "also behind a long line");
        assert_eq!(read(false, &[format!("two{END_MARK}\n").as_bytes()]).len(), 1, "our own runtimes end the line");
    }
}
