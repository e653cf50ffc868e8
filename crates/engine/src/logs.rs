//! Parses container output into lines for activation records.
//!
//! A runtime prefixes each line of an activation with `\x1e<32 hex digits>\x1f`. If the activation wrote any line, the
//! runtime then writes an end mark on both streams. Lines without the prefix belong to no activation.

/// Written by a runtime on both streams when an activation has written its last line.
pub const END_MARK: &str = "XXX_THE_END_OF_A_WHISK_ACTIVATION_XXX";
/// A longer line continues in the next.
pub const MAX_LINE_BYTES: usize = 64 * 1024;

const START: u8 = b'\x1e';
const ID_DIGITS: usize = 32;
/// `\x1e`, the id, `\x1f`.
const FRAME_BYTES: usize = ID_DIGITS + 2;
const READ_BYTES: usize = 8 * 1024;

/// Which stream a line came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Stream {
    Stdout,
    Stderr,
}

/// Takes lines as the engine reads them. Called from the reader's task: must not block.
pub trait LogSink: Send + Sync + std::fmt::Debug {
    /// One line without its newline. `activation` is the 32 hex digits that a runtime put before it, if any.
    fn line(&self, stream: Stream, activation: Option<&str>, text: &str);
    /// The runtime said that `activation` wrote its last line on this stream.
    fn end(&self, stream: Stream, activation: &str);
}

/// Puts a text before each line of a service.
#[derive(Debug)]
pub struct Prefixed {
    pub prefix: String,
    pub sink: std::sync::Arc<dyn LogSink>,
}

impl LogSink for Prefixed {
    fn line(&self, stream: Stream, _: Option<&str>, text: &str) {
        self.sink.line(stream, None, &[&self.prefix, text].concat());
    }

    fn end(&self, _: Stream, _: &str) {}
}

/// Splits a byte stream into lines, regardless of chunk boundaries.
#[derive(Debug)]
pub struct LineParser {
    stream: Stream,
    line: Vec<u8>,
    /// The activation of a long line whose frame has already been taken.
    continued: Option<String>,
}

impl LineParser {
    pub fn new(stream: Stream) -> Self {
        Self { stream, line: Vec::new(), continued: None }
    }

    pub fn feed(&mut self, bytes: &[u8], sink: &dyn LogSink) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            match piece.split_last() {
                Some((b'\n', text)) => {
                    self.append(text, sink);
                    self.finish_line(sink);
                }
                _ => self.append(piece, sink),
            }
        }
    }

    /// Emits the last line if it lacks a newline.
    pub fn finish(&mut self, sink: &dyn LogSink) {
        if !self.line.is_empty() {
            self.finish_line(sink);
        }
    }

    /// Emits the start of a line that gets too long. The bytes that stay are enough for the start of a frame.
    fn append(&mut self, bytes: &[u8], sink: &dyn LogSink) {
        self.line.extend_from_slice(bytes);
        while self.line.len() > MAX_LINE_BYTES + FRAME_BYTES {
            let frame = frame_position(&self.line);
            let mut end = frame.unwrap_or_else(|| fitting(&self.line));
            if end > 0 {
                self.emit(self.continued.as_deref(), &self.line[..end], sink);
            }
            if let Some(at) = frame {
                self.continued = Some(String::from_utf8_lossy(&self.line[at + 1..=at + ID_DIGITS]).into_owned());
                end += FRAME_BYTES;
            }
            self.line.drain(..end);
        }
    }

    fn finish_line(&mut self, sink: &dyn LogSink) {
        let (line, continued) = (std::mem::take(&mut self.line), self.continued.take());
        // Background code may leave a line unterminated, so a frame can start in the middle of a line.
        match frame_position(&line) {
            Some(at) => {
                if at > 0 {
                    self.emit(continued.as_deref(), &line[..at], sink);
                }
                let id = String::from_utf8_lossy(&line[at + 1..=at + ID_DIGITS]);
                self.emit(Some(&id), &line[at + FRAME_BYTES..], sink);
            }
            None => self.emit(continued.as_deref(), &line, sink),
        }
        // Most lines are short: keep the buffer for the next one, unless one was huge.
        if line.capacity() <= READ_BYTES {
            self.line = line;
            self.line.clear();
        }
    }

    fn emit(&self, activation: Option<&str>, mut text: &[u8], sink: &dyn LogSink) {
        if let Some(id) = activation.filter(|_| text == END_MARK.as_bytes()) {
            return sink.end(self.stream, id);
        }
        loop {
            let (line, rest) = text.split_at(fitting(text));
            sink.line(self.stream, activation, &String::from_utf8_lossy(line));
            if rest.is_empty() {
                return;
            }
            text = rest;
        }
    }
}

/// How many bytes of `text` fit one line without splitting a character.
fn fitting(text: &[u8]) -> usize {
    let most = text.len().min(MAX_LINE_BYTES);
    (0..=most).rev().take(4).find(|at| text.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80)).unwrap_or(most)
}

/// Where the first whole `\x1e<id>\x1f` starts.
fn frame_position(line: &[u8]) -> Option<usize> {
    let mut from = 0;
    while let Some(found) = line[from..].iter().position(|byte| *byte == START) {
        let at = from + found;
        let frame = line.get(at..at + FRAME_BYTES)?;
        let digits = &frame[1..=ID_DIGITS];
        if frame[FRAME_BYTES - 1] == b'\x1f' && digits.iter().all(|d| matches!(d, b'0'..=b'9' | b'a'..=b'f')) {
            return Some(at);
        }
        from = at + 1;
    }
    None
}

#[cfg(test)]
mod tests;
