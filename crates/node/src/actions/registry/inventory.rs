//! The entities of all namespaces in an order in which they can be created, for a backup.

use std::collections::BTreeSet;

use embermesh_types::action::Kind;

use super::entity::{Action, Collected as _, Entity};
use super::{MAX_SEQUENCE_ACTIONS, Registry};

impl Registry {
    /// Packages, bindings, actions and triggers, rules, then schedules, and each sequence after its components.
    /// Limits come last, since actions may be older than them.
    pub fn in_creation_order(&self) -> Vec<Entity> {
        let rank = |entity: &Entity| match entity {
            Entity::Package(package) => Some(u8::from(package.binding.is_some())),
            Entity::Action(_) | Entity::Trigger(_) => Some(2),
            Entity::Rule(_) => Some(3),
            Entity::Schedule(_) => Some(4),
            Entity::Limits(limits) => (!limits.set.is_empty()).then_some(5),
            Entity::Secret(_) | Entity::Deleted(_) => None,
        };
        let mut all = Vec::from_iter(self.known.read().all().filter(|entity| rank(entity).is_some()).cloned());
        all.sort_unstable_by(|a, b| (rank(a), &a.namespace, &a.name).cmp(&(rank(b), &b.namespace, &b.name)));
        let (mut seen, mut ordered) = (BTreeSet::new(), Vec::new());
        for entity in all {
            self.add_after_components(entity, 0, &mut seen, &mut ordered);
        }
        ordered
    }

    fn add_after_components(
        &self,
        entity: Entity,
        depth: usize,
        seen: &mut BTreeSet<(String, String)>,
        ordered: &mut Vec<Entity>,
    ) {
        if depth > MAX_SEQUENCE_ACTIONS || !seen.insert((entity.namespace.clone(), entity.name.clone())) {
            return;
        }
        for name in Action::of(&entity).into_iter().flat_map(|action| action.components()) {
            if let Some(component) =
                self.get_called(&name.namespace, &name.name).filter(|found| found.kind != Kind::System)
            {
                self.add_after_components(Entity::Action(component), depth + 1, seen, ordered);
            }
        }
        ordered.push(entity);
    }
}
