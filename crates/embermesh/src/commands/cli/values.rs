//! Parsers for command-line values: durations, sizes, addresses, names and parameters.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::builder::{OsStringValueParser, PathBufValueParser, TypedValueParser};
use embermesh_node::config::address::{self, API_PORT, MESH_PORT};
use embermesh_node::config::path;
use embermesh_types::json::Json;
use embermesh_types::{labels, quantity};

/// `/NAMESPACE/NAME`, or a name in the user's own namespace, which is written `_`. NAME may be `PACKAGE/ACTION`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ActionName {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl ActionName {
    pub(crate) fn absolute(&self) -> String {
        format!("/{}/{}", self.namespace, self.name)
    }
}

impl FromStr for ActionName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = bare(text);
        let (namespace, name) = match text.strip_prefix('/') {
            Some(rest) => rest
                .split_once('/')
                .ok_or_else(|| format!("`{text}` names no action: write NAME or /NAMESPACE/NAME"))?,
            // Listings show the user's own actions as `guest/NAME`.
            None => text.strip_prefix("guest/").map_or(("_", text), |name| ("guest", name)),
        };
        if namespace.is_empty() || name.split('/').any(str::is_empty) {
            return Err(format!("`{text}` names no action: write NAME or /NAMESPACE/NAME"));
        }
        if name.split('/').count() > 2 {
            let plain = name.replace('/', "-");
            return Err(format!(
                "`{text}`: a `/` follows a package, and packages do not nest: write `{plain}`, or PACKAGE/NAME"
            ));
        }
        Ok(Self { namespace: namespace.to_owned(), name: name.to_owned() })
    }
}

impl ActionName {
    /// For a name whose package does not exist. It may be that of a branch, such as `feature/login`.
    pub(crate) fn advice_on_package(&self) -> Option<String> {
        let (package, _) = self.name.split_once('/')?;
        let [package, plain] = [package.to_owned(), self.name.replace('/', "-")]
            .map(|name| Self { namespace: self.namespace.clone(), name });
        Some(format!(
            "a `/` in a name follows a package: name it `{plain}`, or first run `embermesh package create {package}`"
        ))
    }
}

impl fmt::Display for ActionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace == "_" { f.write_str(&self.name) } else { write!(f, "/{}/{}", self.namespace, self.name) }
    }
}

/// A package is named like an action that is in no package.
pub(crate) fn package(text: &str) -> Result<ActionName, String> {
    let package = text.parse().ok().filter(|package: &ActionName| !package.name.contains('/'));
    package.ok_or_else(|| format!("`{text}` names no package: write NAME or /NAMESPACE/NAME"))
}

/// The name of a trigger, a rule or a schedule.
pub(crate) fn plain_name(text: &str) -> Result<ActionName, String> {
    package(text).map_err(|_| {
        format!("`{text}` is no such name, since only actions are in packages: write NAME or /NAMESPACE/NAME")
    })
}

/// Trims the whitespace, quotes and commas that may surround a pasted name or id.
fn bare(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '`' | ','))
}

/// Parses the id of a container, an intent or a lease, ignoring pasted punctuation.
pub(crate) fn id<T: FromStr>(text: &str) -> Result<T, T::Err> {
    bare(text).parse()
}

/// A namespace's name; the user's own is written `_`.
pub(crate) fn namespace(text: &str) -> Result<String, String> {
    let text = bare(text).trim_matches('/');
    if text.is_empty() || text.contains('/') {
        return Err(format!("`{text}` is no namespace: write its name without slashes, as in /NAMESPACE/NAME"));
    }
    Ok(text.to_owned())
}

/// Parses a duration. Nodes receive whole milliseconds, so a nonzero value below 1 ms is rejected.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    match quantity::duration(text)? {
        short if !short.is_zero() && short < Duration::from_millis(1) => {
            Err(format!("`{text}` is less than a millisecond"))
        }
        long => Ok(long),
    }
}

/// A value, or the word `none`. Unlike `Option`, clap gives this name no meaning.
pub(crate) type OrNone<T> = Option<T>;

pub(crate) fn or_none<T>(text: &str, parse: fn(&str) -> Result<T, String>) -> Result<OrNone<T>, String> {
    if text.trim().eq_ignore_ascii_case("none") { Ok(None) } else { parse(text).map(Some) }
}

pub(crate) fn count(text: &str) -> Result<u64, String> {
    text.trim().replace('_', "").parse().map_err(|_| format!("`{text}` is no whole number: write e.g. 1000, or none"))
}

pub(crate) fn count_or_none(text: &str) -> Result<OrNone<u64>, String> {
    or_none(text, count)
}

pub(crate) fn host_or_none(text: &str) -> Result<OrNone<String>, String> {
    or_none(text, embermesh_types::service::host)
}

pub(crate) fn label_or_none(text: &str) -> Result<OrNone<String>, String> {
    or_none(text, labels::label)
}

/// Parses a fraction from 0 to 1, or a percentage.
pub(crate) fn share(text: &str) -> Result<f64, String> {
    let (number, whole) = text.trim().strip_suffix('%').map_or((text, 1.0), |percent| (percent, 100.0));
    let share =
        number.trim().parse().ok().map(|number: f64| number / whole).filter(|share| (0.0..=1.0).contains(share));
    share.ok_or_else(|| format!("`{text}` is no share: write a number from 0 to 1, or percent, as in 0.1 or 10%"))
}

/// Where the agent's mesh port listens.
pub(crate) fn mesh_address(text: &str) -> Result<SocketAddr, String> {
    address::ip_and_port(text, MESH_PORT)
}

/// Parses the address advertised to peers. A missing port becomes 0, which stands for the mesh port.
pub(crate) fn advertised_address(text: &str) -> Result<SocketAddr, String> {
    address::ip_and_port(text, 0)
}

/// Where the agent's API listens, kept as text: see [`super::AgentArgs::api`].
pub(crate) fn api_address(text: &str) -> Result<String, String> {
    address::ip_and_port(text, API_PORT).map(|address| address.to_string())
}

/// The mesh address of another node.
pub(crate) fn peer(text: &str) -> Result<String, String> {
    address::host_and_port(text, MESH_PORT)
}

/// Parses a path and expands `~` and variables. A shell does not expand the `~` in `--report=~/x`.
pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| path::expand(&path))
}

/// Like `path`, for a file that is read once. `-` is standard input.
pub(crate) fn input_path() -> impl TypedValueParser<Value = PathBuf> {
    path().map(|path| if path == Path::new("-") { "/dev/stdin".into() } else { path })
}

/// Like `path`, but accepts an empty value, since an empty environment variable means unset.
pub(crate) fn path_or_nothing() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(|text| path::expand(Path::new(&text)))
}

pub(crate) fn activation_id(text: &str) -> Result<String, String> {
    let text = bare(text);
    if text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit()) {
        Ok(text.to_ascii_lowercase())
    } else {
        Err(format!("`{text}` is no activation id (32 hexadecimal digits): `embermesh activation list` shows them"))
    }
}

/// Groups the words of repeated `--param KEY VALUE` options into pairs. A value that is not JSON becomes a string.
pub(crate) fn pairs(flat: &[String]) -> Vec<(String, Json)> {
    flat.as_chunks().0.iter().map(|[key, value]| (key.clone(), json_or_text(value))).collect()
}

fn json_or_text(text: &str) -> Json {
    Json::parse(text).map_or_else(|_| Json::of(text), Json::compact)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_duration_that_a_node_would_take_for_none_is_refused() {
        assert_eq!(duration("1m 30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("0s"), Ok(Duration::ZERO));
        assert!(duration("0.5ms").unwrap_err().contains("less than a millisecond"));
        assert!(duration("30").unwrap_err().contains("needs a unit"));
    }

    #[test]
    fn a_share_is_a_part_of_one_or_in_percent() {
        assert_eq!((share("0.1"), share("10%"), share("1"), share("0 %")), (Ok(0.1), Ok(0.1), Ok(1.0), Ok(0.0)));
        for wrong in ["10", "-0.1", "101%", "0,1", "nan", "%", ""] {
            assert!(share(wrong).unwrap_err().contains("from 0 to 1"), "{wrong}");
        }
    }

    #[test]
    fn an_action_may_be_named_with_its_namespace() {
        let name: ActionName = "hello".parse().unwrap();
        assert_eq!((name.namespace.as_str(), name.name.as_str()), ("_", "hello"));
        assert_eq!(name.to_string(), "hello");
        let name: ActionName = "/guest/hello".parse().unwrap();
        assert_eq!((name.namespace.as_str(), name.name.as_str()), ("guest", "hello"));
        assert_eq!(name.to_string(), "/guest/hello");
        for copied in ["hello ", " \"hello\",", "'hello'"] {
            assert_eq!(copied.parse::<ActionName>().unwrap().to_string(), "hello", "{copied}");
        }
        assert_eq!("guest/hello".parse::<ActionName>().unwrap().to_string(), "/guest/hello");
        assert_eq!("/guest/pkg/hello".parse::<ActionName>().unwrap().name, "pkg/hello");
        for wrong in ["", "/", "/guest", "/guest/", "//x", "pkg/", "a/b/hello"] {
            assert!(wrong.parse::<ActionName>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_parameter_is_json_if_it_can_be_and_text_if_not() {
        let flat: Vec<String> =
            ["n", "3", "s", "hello", "z", "007", "b", "true", "o", r#"{"a":[1]}"#, "q", r#""3""#, "n", "null"]
                .iter()
                .map(ToString::to_string)
                .collect();
        let values: Vec<String> = pairs(&flat).into_iter().map(|(_, value)| value.to_string()).collect();
        assert_eq!(values, ["3", "\"hello\"", "\"007\"", "true", r#"{"a":[1]}"#, "\"3\"", "null"]);
    }

    #[test]
    fn addresses_and_activation_ids_are_checked_before_anything_is_sent() {
        assert_eq!(api_address("localhost").as_deref(), Ok("127.0.0.1:3233"));
        assert_eq!(mesh_address("10.0.0.4").unwrap().to_string(), "10.0.0.4:7411");
        assert_eq!(advertised_address("10.0.0.4").unwrap().port(), 0);
        assert_eq!(peer("node-2.example").as_deref(), Ok("node-2.example:7411"));
        assert!(api_address("http://127.0.0.1:3233").unwrap_err().contains("URL"));
        assert_eq!(activation_id("00112233445566778899AABBCCDDEEFF").unwrap(), "00112233445566778899aabbccddeeff");
        assert!(activation_id(" \"00112233445566778899aabbccddeeff\",").is_ok());
        assert!(activation_id("00112233").is_err() && activation_id("zz112233445566778899aabbccddeeff").is_err());
    }
}
