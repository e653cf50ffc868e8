//! Cuts a byte stream into lines of bounded length.

use memchr::memchr;

use crate::lines::fitting;

/// One line of the stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Line {
    Text(Vec<u8>),
    /// The length of a line that was dropped for exceeding the limit.
    TooLong(usize),
}

#[derive(Debug)]
pub(super) struct LineBuffer {
    bytes: Vec<u8>,
    /// Up to here there is no newline.
    searched: usize,
    /// Bytes of a line that were dropped since it is over the bound.
    dropped: usize,
    limit: usize,
}

impl LineBuffer {
    pub(super) fn new(limit: usize) -> Self {
        Self { bytes: Vec::new(), searched: 0, dropped: 0, limit }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// The next complete line. After each push, call this until it returns `None`.
    pub(super) fn next(&mut self) -> Option<Line> {
        let Some(at) = memchr(b'\n', &self.bytes[self.searched..]) else {
            self.searched = self.bytes.len();
            if self.dropped + self.bytes.len() > self.limit {
                self.dropped += self.bytes.len();
                self.bytes.clear();
                self.searched = 0;
            }
            return None;
        };
        let end = self.searched + at;
        let rest = self.bytes.split_off(end + 1);
        let mut line = std::mem::replace(&mut self.bytes, rest);
        self.searched = 0;
        line.pop();
        let length = std::mem::take(&mut self.dropped) + line.len();
        Some(if length > self.limit { Line::TooLong(length) } else { Line::Text(line) })
    }

    /// Like `next`, but gives a line over the limit in pieces. A piece ends before its last `mark`, to keep that whole.
    pub(super) fn next_piece(&mut self, mark: u8) -> Option<Vec<u8>> {
        if self.bytes.get(..=self.limit).is_some_and(|start| !start.contains(&b'\n')) {
            let marked = self.bytes[..=self.limit].iter().rposition(|byte| *byte == mark).filter(|at| *at > 0);
            let end = marked.unwrap_or_else(|| fitting(&self.bytes, self.limit));
            self.searched = 0;
            return Some(self.bytes.drain(..end).collect());
        }
        match self.next()? {
            Line::Text(text) => Some(text),
            Line::TooLong(_) => None,
        }
    }

    /// Takes the unterminated remainder.
    pub(super) fn take_rest(&mut self) -> Vec<u8> {
        self.searched = 0;
        self.dropped = 0;
        std::mem::take(&mut self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_come_whole_however_the_bytes_arrive() {
        let mut buffer = LineBuffer::new(100);
        buffer.push(b"on");
        assert_eq!(buffer.next(), None);
        buffer.push(b"e\n\ntwo\nthr");
        assert_eq!(buffer.next(), Some(Line::Text(b"one".to_vec())));
        assert_eq!(buffer.next(), Some(Line::Text(Vec::new())));
        assert_eq!(buffer.next(), Some(Line::Text(b"two".to_vec())));
        assert_eq!(buffer.next(), None);
        assert_eq!(buffer.take_rest(), b"thr");
    }

    #[test]
    fn pieces_of_a_line_keep_characters_and_marks_whole() {
        let mut buffer = LineBuffer::new(4);
        buffer.push("abcüde#12\nfour\n".as_bytes());
        let pieces: Vec<_> = std::iter::from_fn(|| buffer.next_piece(b'#')).collect();
        assert_eq!(pieces, ["abc", "üde", "#12", "four"].map(str::as_bytes));
    }

    #[test]
    fn a_line_over_the_bound_is_dropped_and_the_next_one_is_not() {
        let mut buffer = LineBuffer::new(4);
        for _ in 0..3 {
            buffer.push(b"xxxxx");
            assert_eq!(buffer.next(), None);
            assert!(buffer.bytes.is_empty(), "nothing is kept of it");
        }
        buffer.push(b"x\nok\n");
        assert_eq!(buffer.next(), Some(Line::TooLong(16)));
        assert_eq!(buffer.next(), Some(Line::Text(b"ok".to_vec())));
    }
}
