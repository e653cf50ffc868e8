//! Takes a container's secrets out of the output that reaches errors and the agent's log.

use std::cmp::Reverse;

use embermesh_host::blocking::aside_if_large;

/// Each line of a secret is searched for in the whole text. Users choose both, so their product has a bound.
const MOST_SEARCHED_BYTES: usize = 256 << 20;
const HIDDEN: &str = "[the container's output is hidden, because its secrets have too many lines to search for]";

#[derive(Debug)]
pub(super) struct SecretMask {
    /// The longest first, since one secret may contain another.
    lines: String,
    count: usize,
}

impl SecretMask {
    pub(super) fn new(secrets: &[&String]) -> Self {
        aside_if_large(secrets.iter().map(|secret| secret.len()).sum(), || {
            // Shorter lines, such as the braces of JSON, occur in any message.
            let lines = secrets.iter().flat_map(|secret| secret.lines()).map(str::trim).filter(|line| line.len() > 3);
            let mut lines = Vec::from_iter(lines);
            lines.sort_by_key(|line| Reverse(line.len()));
            Self { lines: lines.join("\n"), count: lines.len() }
        })
    }

    pub(super) fn apply(&self, text: &str) -> String {
        let searched_bytes = self.count.saturating_mul(text.len());
        if searched_bytes > MOST_SEARCHED_BYTES {
            return HIDDEN.to_owned();
        }
        aside_if_large(searched_bytes + self.lines.len(), || {
            self.lines.lines().fold(text.to_owned(), |text, line| text.replace(line, "***"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_of_a_secret_is_masked_and_an_output_that_would_take_too_long_to_search_is_hidden_whole() {
        let secret = String::from_iter((0..10_000).map(|line| format!("s{line:04}\n")));
        let mask = SecretMask::new(&[&secret, &"s0007 and more".to_owned()]);
        assert_eq!(mask.apply("got s9999, s0007 and more"), "got ***, ***");
        assert_eq!(mask.apply(&secret), HIDDEN);
    }
}
