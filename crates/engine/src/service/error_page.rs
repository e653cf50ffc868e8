//! Quotes the answer with which a starting server fails its check. Many say why only there, and print nothing.

use std::time::Duration;

use http_body_util::BodyExt as _;
use tokio::time::timeout;

use super::Body;

const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// A page may begin with long styles.
const MOST_BYTES: usize = 64 << 10;
const MOST_QUOTED_BYTES: usize = 200;
/// Elements whose content is not for people.
const HIDDEN: [(&str, &str); 2] = [("style", "</style"), ("script", "</script")];

/// The first words of the body, in one line.
pub(super) async fn first_words(mut body: Body) -> String {
    let mut page = Vec::new();
    let read = async {
        while page.len() < MOST_BYTES
            && let Some(Ok(frame)) = body.frame().await
        {
            page.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    };
    timeout(READ_TIMEOUT, read).await.ok();
    words_of(&String::from_utf8_lossy(&page))
}

fn words_of(page: &str) -> String {
    let text = if page.trim_start().starts_with('<') { without_markup(page) } else { page.to_owned() };
    let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    // A part of a secret would not be masked, so no word is cut.
    let mut bytes = 0;
    let fits = |word: &&str| {
        bytes += word.len() + 1;
        bytes <= MOST_QUOTED_BYTES
    };
    Vec::from_iter(words.take_while(fits)).join(" ")
}

fn without_markup(mut page: &str) -> String {
    let mut text = String::new();
    while let Some((before, tag)) = page.split_once('<') {
        text.extend([before, " "]);
        let hidden = HIDDEN.iter().find(|(name, _)| tag.starts_with(name));
        let last_tag = hidden.map_or(Some(tag), |(_, end)| Some(tag.split_once(end)?.1));
        page = last_tag.and_then(|tag| tag.split_once('>')).map_or("", |(_, rest)| rest);
    }
    text + page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_quoted_without_its_markup_and_styles() {
        let page =
            "<!DOCTYPE html>\n<title>Error</title><style>a > b {}</style>\n<h1 id=a>No\r\ndatabase</h1><script>cut off";
        assert_eq!(words_of(page), "Error No database");
        assert_eq!(words_of("{\"error\": \"1 < 2\"}\n"), "{\"error\": \"1 < 2\"}");
    }
}
