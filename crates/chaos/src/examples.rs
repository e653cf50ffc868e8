//! The scenarios that ship with the program. The first line of each says what it is for.

macro_rules! scenarios {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("../scenarios/", $name, ".toml")))),*] };
}

/// Each by its name.
pub const ALL: &[(&str, &str)] = scenarios!(
    "starter",
    "slow-clock",
    "late-veto",
    "lost-disk",
    "lease-time",
    "vetoes",
    "bad-network",
    "lost-replies",
    "late-messages",
    "tight-margins",
    "old-vetoes",
    "moments",
    "full-pool",
    "sleepers",
    "limits",
    "rate",
    "split-limits",
    "lost-permits",
    "spare-permits",
    "takeover",
    "new-backup",
    "schedule",
    "catch-up",
    "long-runs",
    "streams",
    "stalled-readers",
    "sick-node",
    "broken-servers",
    "volumes",
    "failover",
    "restarts",
    "orphans"
);

pub fn named(name: &str) -> Option<&'static str> {
    ALL.iter().find(|(own, _)| *own == name).map(|(_, text)| *text)
}

/// The promises that an example says it breaks.
pub fn breaks(text: &str) -> Vec<&str> {
    text.lines().filter_map(|line| line.strip_prefix("# Breaks: ")).flat_map(|list| list.split(", ")).collect()
}
