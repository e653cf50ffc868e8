//! How the values of the configuration are written in files and variables.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use embermesh_types::text::as_truth;
use embermesh_types::{labels, quantity};
use ipnet::IpNet;
use rustls::pki_types::ServerName;
use serde::de::{self, IntoDeserializer as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::address::{self, API_PORT, MESH_PORT};

const KIB: u64 = 1024;
const SIZE_UNITS: [(&str, u64); 8] = [
    ("B", 1),
    ("KB", 1_000),
    ("KiB", KIB),
    ("MB", 1_000_000),
    ("MiB", KIB * KIB),
    ("GB", 1_000_000_000),
    ("GiB", KIB * KIB * KIB),
    ("TiB", KIB * KIB * KIB * KIB),
];
const TIME_UNITS: [(&str, u64); 6] =
    [("d", 86_400_000_000), ("h", 3_600_000_000), ("m", 60_000_000), ("s", 1_000_000), ("ms", 1_000), ("us", 1)];

/// A number of bytes, written `512MiB` (1024s) or `512MB` (1000s).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteSize(pub u64);

impl ByteSize {
    pub const fn mib(mebibytes: u64) -> Self {
        Self(mebibytes * KIB * KIB)
    }

    pub const fn bytes(self) -> u64 {
        self.0
    }

    /// Whole megabytes as actions' limits count them (1,048,576 bytes).
    pub const fn as_mb(self) -> u64 {
        self.0 / (KIB * KIB)
    }
}

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        quantity::bytes(text).map(Self)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = |(_, factor): &&(&str, u64)| self.0 >= *factor && self.0.is_multiple_of(*factor);
        let (unit, factor) = SIZE_UNITS.iter().filter(whole).max_by_key(|(_, factor)| *factor).unwrap_or(&("B", 1));
        write!(f, "{}{unit}", self.0 / factor)
    }
}

impl Serialize for ByteSize {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Text("a size such as \"512MiB\"", str::parse))
    }
}

pub(super) fn format_duration(value: Duration) -> String {
    let us = u64::try_from(value.as_micros()).unwrap_or(u64::MAX);
    let (unit, factor) = TIME_UNITS.iter().find(|(_, f)| us >= *f && us.is_multiple_of(*f)).unwrap_or(&("s", 1));
    format!("{}{unit}", us / factor)
}

/// For `#[serde(with)]`.
pub(super) mod duration {
    use super::*;

    pub(in crate::config) fn serialize<S: Serializer>(value: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format_duration(*value))
    }

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        deserializer.deserialize_any(Text("a duration such as \"5s\"", quantity::duration))
    }
}

pub(super) mod optional_duration {
    use super::*;

    pub(in crate::config) fn serialize<S: Serializer>(
        value: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        duration::serialize(&value.unwrap_or_default(), serializer)
    }

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        duration::deserialize(deserializer).map(Some)
    }
}

// For `#[serde(deserialize_with)]`.

const ADDRESS: &str = "an address such as \"127.0.0.1:7411\"";

pub(super) fn mesh_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    deserializer.deserialize_any(Text(ADDRESS, |text| address::ip_and_port(text, MESH_PORT)))
}

pub(super) fn api_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    deserializer.deserialize_any(Text(ADDRESS, |text| address::ip_and_port(text, API_PORT)))
}

pub(super) fn ingress_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<SocketAddr>, D::Error> {
    deserializer.deserialize_any(Text(ADDRESS, |text| address::ip_and_port(text, address::INGRESS_PORT))).map(Some)
}

pub(super) fn advertised_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<SocketAddr>, D::Error> {
    deserializer.deserialize_any(Text(ADDRESS, |text| address::ip_and_port(text, 0))).map(Some)
}

pub(super) fn peers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let read = |text: &str| address::host_and_port(text, MESH_PORT);
    deserializer.deserialize_any(List("a list of addresses such as [\"10.0.0.5:7411\"]", read))
}

pub(super) fn names<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let read = |text: &str| match ServerName::try_from(text.trim().trim_end_matches('.').trim_matches(['[', ']'])) {
        Ok(name) => Ok(name.to_str().to_ascii_lowercase()),
        Err(_) => Err(format!("`{text}` is no host name or IP address: write it without scheme, port or wildcard")),
    };
    deserializer.deserialize_any(List("a list of names such as [\"api.example.org\"]", read))
}

pub(super) fn namespaces<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let read = |text: &str| match text.trim() {
        name if name == "*" || !matches!(name, "" | "_") && !name.contains(['/', '*']) => Ok(name.to_owned()),
        _ => Err(format!("`{text}` is no namespace: write a whole name such as guest, or * for all")),
    };
    deserializer.deserialize_any(List("a list of namespaces such as [\"guest\"]", read))
}

pub(super) fn images<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let read = |text: &str| match text.trim() {
        name if !name.is_empty() && !name.trim_suffix('*').contains([' ', '*']) => Ok(name.to_owned()),
        _ => Err(format!("`{text}` names no images: write e.g. shop:3, shop for all its tags, team/* or *")),
    };
    deserializer.deserialize_any(List("a list of images such as [\"shop:3\"]", read))
}

pub(super) fn networks<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    let read = |text: &str| {
        let network = text.trim().parse().or_else(|_| text.trim().parse().map(|one: IpAddr| one.to_canonical().into()));
        network.map_err(|_| format!("`{text}` is no IP address or network: write e.g. 10.0.0.9 or 10.0.0.0/24"))
    };
    deserializer.deserialize_any(List("a list of networks such as [\"10.0.0.0/24\"]", read))
}

pub(super) fn labels<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    deserializer.deserialize_any(List("a list of labels such as [\"gpu=a10\"]", labels::label))
}

pub(super) fn truth<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let read = |text: &str| as_truth(text).ok_or_else(|| format!("`{text}` is not a truth value: write true or false"));
    deserializer.deserialize_any(Text("true or false", read))
}

/// Parses an enum variant, ignoring case.
pub(super) fn word<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::deserialize(String::deserialize(deserializer)?.trim().to_lowercase().into_deserializer())
}

pub(super) fn megabytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    deserializer.deserialize_any(Text("a number of megabytes such as 512", quantity::megabytes))
}

pub(super) fn optional_megabytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    megabytes(deserializer).map(Some)
}

/// A visitor for string values, with a description of the expected form and a parser. Numbers and booleans are
/// converted to strings first.
struct Text<T>(&'static str, fn(&str) -> Result<T, String>);

impl<T> Visitor<'_> for Text<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        (self.1)(text).map_err(E::custom)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_bool<E: de::Error>(self, truth: bool) -> Result<T, E> {
        self.visit_str(&truth.to_string())
    }
}

/// Like [`Text`], for a list of strings, or one string of them separated by commas or spaces.
struct List<T>(&'static str, fn(&str) -> Result<T, String>);

impl<'de, T> Visitor<'de> for List<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        let all = text.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty());
        all.map(self.1).collect::<Result<_, _>>().map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut all = Vec::new();
        while let Some(item) = items.next_element::<String>()? {
            all.push((self.1)(&item).map_err(de::Error::custom)?);
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn what_is_written_is_read_back() {
        for us in [0, 1, 1_500, 250_000, 5_000_000, 90_000_000, 86_400_000_000] {
            let value = Duration::from_micros(us);
            assert_eq!(quantity::duration(&format_duration(value)).unwrap(), value);
        }
        for bytes in [0, 1, 1024, 1_000_000, 100 << 20, 1 << 30, 3 << 29] {
            assert_eq!(ByteSize(bytes).to_string().parse::<ByteSize>().unwrap(), ByteSize(bytes));
        }
        assert_eq!(ByteSize::mib(100).to_string(), "100MiB");
    }
}
