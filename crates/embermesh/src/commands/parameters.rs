//! Reads parameters from a file, the command line, or both. Only the action interprets the values, so they are passed
//! on as written.

use std::io::Read;
use std::path::Path;

use embermesh_types::action::KeyValue;
use embermesh_types::json::{self, Json};
use embermesh_types::{payload, text};

use super::CommandError;
use crate::commands::cli::action::ParamArgs;
use crate::commands::cli::values;
use crate::commands::output::{Output, stdio};

/// Above the limit of any node. Each node enforces and reports its own limit.
const MAX_BYTES: u64 = payload::MAX_PARAMETERS_BYTES as u64;

/// Names and values, as JSON.
#[derive(Debug)]
pub(super) struct Parameters {
    all: Vec<(Json, Json)>,
    /// Warnings about values that look like malformed JSON.
    pub(super) doubts: Vec<String>,
}

impl Parameters {
    /// Also tells the user of its doubts.
    pub(super) fn of(args: &ParamArgs, output: &mut Output<'_>) -> Result<Self, CommandError> {
        let given = Self::given(args.param_file.as_deref(), &args.param)?;
        given.doubts.iter().for_each(|doubt| output.remark(&format!("note: {doubt}")));
        Ok(given)
    }

    /// The parameters that replace those of an entity, if any are given.
    pub(super) fn replacing(args: &ParamArgs, output: &mut Output<'_>) -> Result<Option<Vec<KeyValue>>, CommandError> {
        (args.param_file.is_some() || !args.param.is_empty()).then(|| Self::of(args, output)?.pairs()).transpose()
    }

    /// Merges the file's parameters with those of the command line, which take precedence.
    pub(super) fn given(file: Option<&Path>, pairs: &[String]) -> Result<Self, CommandError> {
        let mut all = file.map(of_file).transpose()?.unwrap_or_default();
        let mut doubts = Vec::new();
        for (name, value) in values::pairs(pairs) {
            doubts.extend(value.text().and_then(|text| broken_json(&name, &text)));
            all.retain(|(known, _)| known.text().as_ref() != Some(&name));
            all.push((Json::of(&name), value));
        }
        Ok(Self { all, doubts })
    }

    /// The parameters as the key-value list that an action stores.
    pub(super) fn pairs(&self) -> Result<Vec<KeyValue>, CommandError> {
        let pair = |(name, value): &(Json, Json)| {
            let key = name
                .read()
                .ok_or_else(|| CommandError::Input(format!("{name} can't be a parameter's name: it is no text")))?;
            Ok(KeyValue { key, value: value.clone(), init: false })
        };
        self.all.iter().map(pair).collect()
    }

    /// The parameters as one JSON object.
    pub(super) fn object(&self) -> Json {
        let members: Vec<String> = self.all.iter().map(|(name, value)| format!("{name}:{value}")).collect();
        Json::parse(&format!("{{{}}}", members.join(","))).unwrap_or_default()
    }
}

/// Returns a warning if `text` looks like an object or an array but is not valid JSON.
fn broken_json(name: &str, text: &str) -> Option<String> {
    let looks_like_it =
        [('{', '}'), ('[', ']')].iter().any(|(begin, end)| text.starts_with(*begin) && text.ends_with(*end));
    let error = Json::parse(text).err().filter(|_| looks_like_it)?;
    Some(format!("`{name}` is sent as text, since it is no JSON: {}", json::fault(text.as_bytes(), &error)))
}

fn of_file(file: &Path) -> Result<Vec<(Json, Json)>, CommandError> {
    let shown = file.display();
    let wrong = |why: &str| {
        CommandError::Input(format!(
            "`{shown}` does not hold parameters as a JSON object, e.g. {{\"name\": \"Ada\"}}: {why}"
        ))
    };
    let text = text::decode(read(file)?).map_err(|why| wrong(&why))?;
    let members = match text.trim_start().chars().next() {
        None => return Err(wrong("it is empty")),
        Some('[') => return Err(wrong("it holds an array")),
        Some(_) => json::members(&text).map_err(|e| wrong(&json::fault(text.as_bytes(), &e)))?,
    };
    Ok(members.into_iter().map(|(name, value)| (name, value.compact())).collect())
}

fn read(file: &Path) -> Result<Vec<u8>, CommandError> {
    let shown = file.display();
    let failed = |e: std::io::Error| CommandError::Input(format!("`{shown}` can't be read: {e}"));
    let source: Box<dyn Read> = match file.to_str() {
        Some("-") => Box::new(stdio::stdin()),
        _ => Box::new(std::fs::File::open(file).map_err(failed)?),
    };
    let mut bytes = Vec::new();
    source.take(MAX_BYTES + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > MAX_BYTES {
        return Err(CommandError::Input(format!("`{shown}` is larger than parameters may ever be, 32 MB")));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn given(content: &[u8], pairs: &[&str]) -> Result<String, String> {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("p.json");
        std::fs::write(&file, content).unwrap();
        let pairs: Vec<String> = pairs.iter().map(ToString::to_string).collect();
        Parameters::given(Some(&file), &pairs).map(|all| all.object().to_string()).map_err(|e| e.to_string())
    }

    #[test]
    fn parameters_stay_as_they_are_written_in_file_and_command_line() {
        let file = br#"{ "id" : 116823409876543210987, "x": [ -0, 1.0 ], "\ud83d": "\ud83d", "a": 1, "a": 2 }"#;
        let merged = given(file, &["a", "53.630839129292724", "b", "text", "c", "-1e400"]).unwrap();
        let expected = r#"{"id":116823409876543210987,"x":[-0,1.0],"\ud83d":"\ud83d","a":53.630839129292724,"b":"text","c":-1e400}"#;
        assert_eq!(merged, expected);
        assert_eq!(Parameters::given(None, &[]).unwrap().object().get(), "{}");
    }

    #[test]
    fn text_that_looks_like_json_is_sent_as_text_and_remarked_on() {
        let pairs = ["o", "{\"a\":1,}", "t", "[draft", "q", "\"{}\""].map(str::to_owned);
        let given = Parameters::given(None, &pairs).unwrap();
        assert_eq!(given.object().get(), r#"{"o":"{\"a\":1,}","t":"[draft","q":"{}"}"#);
        assert_eq!(given.doubts.len(), 1, "{given:?}");
        assert!(given.doubts[0].contains("`o`") && given.doubts[0].contains("column 8: `}`"), "{given:?}");
    }

    #[test]
    fn a_file_may_begin_with_a_byte_order_mark_and_have_the_line_ends_of_windows() {
        assert_eq!(given("\u{feff}{\r\n  \"name\": \"Zoë\"\r\n}\r\n".as_bytes(), &[]).unwrap(), "{\"name\":\"Zoë\"}");
    }

    #[test]
    fn a_file_that_holds_no_parameters_is_named_with_the_place_of_its_fault() {
        for (content, words) in [
            (&b"[1]"[..], "an array"),
            (b"\"text\"", "string"),
            (b" \n", "empty"),
            (b"{\"a\":", "line 1 column 5"),
            (b"{\n  \"a\": 1,\n}", "trailing comma at line 3 column 1"),
            (b"{\n  // none\n  \"a\": 1}", "line 2 column 3"),
            (b"{\"a\": NaN}", "line 1 column 7"),
            (b"{\"a\": 1}\n{\"a\": 2}", "trailing characters at line 2"),
            (b"{\"a\":\n \"Zo\xeb\"}", "line 2 is not UTF-8"),
        ] {
            let error = given(content, &[]).unwrap_err();
            assert!(error.contains("p.json") && error.contains("JSON object") && error.contains(words), "{error}");
        }
        let missing = Parameters::given(Some(Path::new("/nowhere/q.json")), &[]).unwrap_err();
        assert!(missing.to_string().contains("q.json"), "{missing}");
    }
}
