//! Checks the limits of a namespace, and checks its entities against them.

use embermesh_core::quota::{Limit, Limits};
use embermesh_types::action::{self, Collection, KeyValue};
use embermesh_types::tenant_api::{CUSTOM, DOMAINS, PORTS, REQUIRE};
use embermesh_types::text::shortened;
use embermesh_types::{labels, ports, service};

use super::entity::{Action, Collected as _, Entity, NamespaceLimits};
use super::known::Totals;
use super::{ActionChange, LIMITS_ENTRY, Registry, RegistryError};
use crate::config::nearest;

const MOST_WEIGHT: u64 = 1_000;

impl Registry {
    pub fn limits_of(&self, namespace: &str) -> Limits {
        self.get_as::<NamespaceLimits>(namespace, LIMITS_ENTRY).map(|set| set.limits.clone()).unwrap_or_default()
    }

    /// What a namespace's entries take of its limits.
    pub fn use_of(&self, namespace: &str) -> [(Limit, u64); 5] {
        let known = self.known.read();
        let largest = |of: fn(&action::Limits) -> u64| {
            known
                .live::<Action>(namespace)
                .filter(|entry| entry.kind.has_containers())
                .map(|entry| of(&entry.limits))
                .max()
        };
        [
            (Limit::Actions, known.totals(namespace).entities),
            (Limit::Code, known.totals(namespace).code_bytes),
            (Limit::ActionMemory, largest(|limits| limits.memory).unwrap_or(0)),
            (Limit::ActionTimeout, largest(|limits| limits.timeout).unwrap_or(0)),
            (Limit::ActionConcurrency, largest(|limits| limits.concurrency.into()).unwrap_or(0)),
        ]
    }

    /// A change that takes no more than the entry had before always passes, so that a lowered limit blocks no mend.
    pub(super) fn check_within(
        &self,
        limits: &Limits,
        entry: &Entity,
        before: Option<&Entity>,
    ) -> Result<(), RegistryError> {
        if limits.is_empty() || entry.collection == Collection::Limits {
            return Ok(());
        }
        let Totals { entities, code_bytes } = self.known.read().totals(&entry.namespace);
        let other_bytes = code_bytes.saturating_sub(before.map_or(0, |before| Totals::of(before).code_bytes));
        let other_entries = entities.saturating_sub(before.is_some().into());
        let kept_warm = |changed: &Entity, size: fn(&action::Limits) -> u64| {
            let known = self.known.read();
            let of = |action: &Action| Some(action.min_warm()?.saturating_mul(size(&action.limits)));
            let others = known.live::<Action>(&changed.namespace).filter(|other| other.name != changed.name);
            Some(others.filter_map(|other| of(other)).fold(of(Action::of(changed)?)?, u64::saturating_add))
        };
        let takes = |entry: &Entity| {
            let own = Action::of(entry).filter(|action| action.kind.has_containers()).map(|action| &action.limits);
            [
                (Limit::Actions, Some(other_entries + 1)),
                (Limit::Code, Some(other_bytes + Totals::of(entry).code_bytes)),
                (Limit::ActionMemory, own.map(|own| own.memory)),
                (Limit::Memory, own.map(|own| own.memory)),
                (Limit::ActionTimeout, own.map(|own| own.timeout)),
                (Limit::ActionConcurrency, own.map(|own| own.concurrency.into())),
                (Limit::Containers, kept_warm(entry, |_| 1)),
                (Limit::Memory, kept_warm(entry, |limits| limits.memory)),
                (Limit::ConcurrentInvocations, own.and_then(action::Limits::instances)),
            ]
        };
        let taken = before.map(takes);
        for (at, (limit, asked)) in takes(entry).into_iter().enumerate() {
            let grown = asked.filter(|_| taken.is_none_or(|taken| taken[at].1 < asked));
            if let Some((asked, most)) = grown.zip(limits.get(limit)).filter(|(asked, most)| asked > most) {
                return Err(match limit {
                    Limit::ConcurrentInvocations => RegistryError::InstancesOverConcurrency { most },
                    _ => RegistryError::OverLimit { namespace: entry.namespace.clone(), limit, most, asked },
                });
            }
        }
        Ok(())
    }
}

/// Lowers the defaults of a new action to what its namespace allows.
pub(super) fn fit_defaults(change: &mut ActionChange, limits: &Limits) {
    let usual = action::Limits::default();
    let lowered = |limit, usual: u64| limits.get(limit).filter(|most| *most < usual);
    change.limits.memory = change.limits.memory.or(lowered(Limit::ActionMemory, usual.memory));
    change.limits.timeout = change.limits.timeout.or(lowered(Limit::ActionTimeout, usual.timeout));
}

/// Checks a limit that an operator sets or removes.
pub(crate) fn check_limit(KeyValue { key, value, .. }: &KeyValue) -> Result<(), RegistryError> {
    let names = || Limit::OF_NAMESPACES.into_iter().map(Limit::name).chain([REQUIRE, DOMAINS, PORTS]);
    let range = if key == Limit::Weight.name() { 1..=MOST_WEIGHT } else { 0..=u64::MAX };
    let why = if !names().any(|name| name == key)
        && key.strip_prefix(CUSTOM).is_none_or(|own| labels::label(own).is_err())
    {
        let all = || format!("use {}", names().collect::<Vec<_>>().join(", "));
        Some(format!(
            "there is no such limit; {}",
            nearest(key, names()).map_or_else(all, |near| format!("use {near}"))
        ))
    } else if value.get() == "null" {
        None
    } else if key == REQUIRE {
        labels::wanted(value).err()
    } else if key == DOMAINS {
        service::domains(value).err()
    } else if key == PORTS {
        ports::ranges(value).err()
    } else {
        let most =
            Some(range.end()).filter(|most| **most < u64::MAX).map(|most| format!(" to {most}")).unwrap_or_default();
        let expected = || format!("{} is no whole number from {}{most}", shortened(value.get(), 80), range.start());
        value.read().is_none_or(|number| !range.contains(&number)).then(expected)
    };
    why.map_or(Ok(()), |why| Err(RegistryError::BadLimit { name: shortened(key, 80).into_owned(), why }))
}
