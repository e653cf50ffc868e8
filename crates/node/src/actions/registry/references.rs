//! The rules between entries: an action's package, a binding's package, a sequence's components.
//!
//! They are checked when a user makes a change. Entries of peers arrive in any order, and what an entry refers to may be
//! deleted later, so an invocation checks again.

use std::sync::Arc;

use embermesh_types::action::Kind;
use embermesh_types::name::{self, DEFAULT_PACKAGE, EntityName};

use super::entity::{Action, Collected as _, Entity, Package, Rule};
use super::{Registry, RegistryError, codec, system};

/// The most actions that a sequence runs, those of nested sequences included. Also the deepest nesting.
pub const MAX_SEQUENCE_ACTIONS: usize = 50;
const MAX_TRIGGER_RULES: usize = 100;

/// A broken rule between entries. The messages are OpenWhisk's, which scripts look for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceError {
    #[error("Resource by this name exists but is not in this collection.")]
    OtherCollection(EntityName),
    #[error("Package name '{DEFAULT_PACKAGE}' is reserved.")]
    ReservedPackageName,
    #[error("Package not empty (contains {0} {noun}). Set force param or delete package contents.", noun = if *.0 == 1 { "entity" } else { "entities" })]
    PackageNotEmpty(usize),
    #[error("Binding references a package that does not exist.")]
    BindsNothing(EntityName),
    #[error("Cannot bind to another package binding.")]
    BindsBinding(EntityName),
    #[error("Cannot bind to a resource that is not a package.")]
    BindsAction(EntityName),
    #[error("Resource is a package and cannot be converted into a binding.")]
    PackageToBinding,
    #[error("Operation not permitted on package binding.")]
    ChangeThroughBinding(EntityName),
    #[error("No component specified for the sequence.")]
    SequenceEmpty,
    #[error("Too many actions in the sequence.")]
    SequenceTooLong,
    #[error("Sequence may not refer to itself.")]
    SequenceCyclic(EntityName),
    #[error("Sequence component does not exist.")]
    ComponentMissing(EntityName),
    #[error("The supplied authentication is not authorized to access '{}/{}'.", .0.namespace, .0.name)]
    NotShared(EntityName),
    #[error("`{0}` is built in and can't be changed: create a package of its name to replace it")]
    BuiltIn(EntityName),
    #[error("trigger {0} has {MAX_TRIGGER_RULES} rules, which is the limit: delete some, or use another trigger")]
    TooManyRules(EntityName),
    #[error("`{0}` is a service, which takes only HTTP requests at its URL: name a function")]
    Service(EntityName),
}

impl ReferenceError {
    /// The offending value and what to try, where OpenWhisk's message has neither.
    pub fn detail(&self) -> Option<String> {
        Some(match self {
            Self::OtherCollection(name) => {
                format!("`{name}` is taken: actions, packages, triggers and rules share their names.")
            }
            Self::BindsNothing(name) => format!("There is no package `{name}`: create it first."),
            Self::BindsBinding(package) => format!("Bind to its package `{package}` instead."),
            Self::BindsAction(name) => format!("`{name}` is an action: name a package."),
            Self::ChangeThroughBinding(package) => format!("Change the action in its package `{package}`."),
            Self::SequenceTooLong => format!("A sequence runs at most {MAX_SEQUENCE_ACTIONS}, nested ones included."),
            Self::SequenceCyclic(name) => format!("`{name}` would be among its own components: take it out."),
            Self::ComponentMissing(name) => format!("There is no action `{name}`: create it first."),
            Self::NotShared(name) => {
                format!("`{}` shares no such package: its owner can, with `--shared yes`.", name.namespace)
            }
            Self::BuiltIn(_)
            | Self::TooManyRules(_)
            | Self::Service(_)
            | Self::ReservedPackageName
            | Self::PackageNotEmpty(_)
            | Self::PackageToBinding
            | Self::SequenceEmpty => {
                return None;
            }
        })
    }
}

impl Registry {
    /// The action that a caller means by this name, which may lead through a binding.
    pub fn get_called(&self, namespace: &str, name: &str) -> Option<Arc<Action>> {
        Action::of(&self.called(namespace, name)?).cloned()
    }

    /// The action of a call that was accepted earlier, even if it has been deleted since.
    pub(crate) fn get_accepted(&self, caller: &str, called: &str) -> Option<Arc<Action>> {
        codec::last_known_action(&self.called_earlier(caller, called)?)
    }

    /// The same if it may still run: it is neither deleted nor a service now, and a borrowed one is still shared.
    pub(crate) fn get_runnable(&self, caller: &str, called: &str) -> Option<Arc<Action>> {
        let (entity, (owner, _)) = (self.called_earlier(caller, called)?, name::called(caller, called));
        Action::of(&entity)
            .filter(|action| action.kind != Kind::Service)
            .filter(|action| owner == caller || self.check_shared(owner, &action.name).is_ok())
            .cloned()
    }

    /// It may be a tombstone.
    fn called(&self, namespace: &str, name: &str) -> Option<Entity> {
        let (namespace, name) = name::called(namespace, name);
        let get = |namespace: &str, name: &str| self.get(namespace, name).or_else(|| self.get_any(namespace, name));
        let (package, action) = name::split(name);
        match package.and_then(|package| self.get_as::<Package>(namespace, package).ok()?.binding.clone()) {
            Some(bound) => get(&bound.namespace, &format!("{}/{action}", bound.name)),
            None => get(namespace, name),
        }
    }

    /// A borrowed action has its owner in its name. No binding that was made meanwhile leads to a borrowed action, whose
    /// checks the call has not passed.
    fn called_earlier(&self, caller: &str, called: &str) -> Option<Entity> {
        let (namespace, name) = name::called(caller, called);
        let entity = self.called(namespace, name)?;
        let is_meant = entity.namespace == namespace
            || namespace == caller && !self.get_as::<Package>(caller, name::split(name).0?).ok()?.borrows;
        is_meant.then_some(entity)
    }

    /// Fails unless the name is that of a shared package, or lies in one. It tells nothing else about the namespace.
    pub(crate) fn check_shared(&self, namespace: &str, name: &str) -> Result<(), RegistryError> {
        match self.get_as::<Package>(namespace, name::split(name).0.unwrap_or(name)) {
            Ok(package) if package.is_shared => Ok(()),
            _ => Err(ReferenceError::NotShared(EntityName::new(namespace, name)).into()),
        }
    }

    /// Checks what `entity` refers to. `before` is the live one that it replaces.
    pub(super) fn check_references(&self, entity: &Entity, before: Option<&Entity>) -> Result<(), RegistryError> {
        self.check_package_of(&entity.namespace, &entity.name)?;
        match entity {
            Entity::Package(package) => self.check_package(package, before.and_then(Package::of))?,
            Entity::Action(action) if action.kind == Kind::Sequence => {
                self.check_sequence(action, before.and_then(Action::of))?
            }
            Entity::Rule(rule) => self.check_rule(rule)?,
            _ => {}
        }
        // What calls a function that has become a service can still be disabled.
        let new = callees(entity).iter().filter(|name| before.is_none_or(|before| !callees(before).contains(name)));
        let mut called = new.filter_map(|name| self.get_called(&name.namespace, &name.name));
        let service = called.find(|action| action.kind == Kind::Service);
        service.map_or(Ok(()), |service| Err(ReferenceError::Service(service.full_name()).into()))
    }

    /// An action is changed in a package that exists, and not through a binding.
    pub(super) fn check_package_of(&self, namespace: &str, name: &str) -> Result<(), RegistryError> {
        let (Some(package), _) = name::split(name) else { return Ok(()) };
        let package = self.get_as::<Package>(namespace, package)?;
        system::check_changeable(&package)?;
        match &package.binding {
            Some(bound) => Err(ReferenceError::ChangeThroughBinding(bound.clone()).into()),
            None => Ok(()),
        }
    }

    fn check_package(&self, package: &Package, before: Option<&Arc<Package>>) -> Result<(), ReferenceError> {
        if package.name == DEFAULT_PACKAGE {
            return Err(ReferenceError::ReservedPackageName);
        }
        let Some(bound) = &package.binding else { return Ok(()) };
        if before.is_some_and(|before| before.binding.is_none()) {
            return Err(ReferenceError::PackageToBinding);
        }
        match self.get(&bound.namespace, &bound.name) {
            None => Err(ReferenceError::BindsNothing(bound.clone())),
            Some(Entity::Package(found)) => found.binding.clone().map(ReferenceError::BindsBinding).map_or(Ok(()), Err),
            Some(_) => Err(ReferenceError::BindsAction(bound.clone())),
        }
    }

    fn check_rule(&self, rule: &Rule) -> Result<(), ReferenceError> {
        let others = self
            .known
            .read()
            .rules_of(&rule.namespace, &rule.trigger.name)
            .filter(|other| other.name != rule.name)
            .count();
        if others < MAX_TRIGGER_RULES { Ok(()) } else { Err(ReferenceError::TooManyRules(rule.trigger.clone())) }
    }

    fn check_sequence(&self, sequence: &Action, before: Option<&Arc<Action>>) -> Result<(), ReferenceError> {
        match sequence.components() {
            [] => Err(ReferenceError::SequenceEmpty),
            // Settings of a sequence can be changed although one of its components is gone.
            same if before.is_some_and(|before| before.components() == same) => Ok(()),
            components => self.check_components(sequence, components, 1, &mut 0),
        }
    }

    /// Walks through nested sequences, and counts the `actions` that a run of `sequence` would invoke.
    fn check_components(
        &self,
        sequence: &Action,
        components: &[EntityName],
        depth: usize,
        actions: &mut usize,
    ) -> Result<(), ReferenceError> {
        for component in components {
            let found = self.get_called(&component.namespace, &component.name);
            let real = found.as_ref().map_or_else(|| component.clone(), |entry| entry.full_name());
            if real.is(&sequence.namespace, &sequence.name) {
                return Err(ReferenceError::SequenceCyclic(real));
            }
            let found = found.ok_or(ReferenceError::ComponentMissing(real))?;
            *actions += usize::from(found.components().is_empty());
            if depth.max(*actions) > MAX_SEQUENCE_ACTIONS {
                return Err(ReferenceError::SequenceTooLong);
            }
            self.check_components(sequence, found.components(), depth + 1, actions)?;
        }
        Ok(())
    }
}

/// The names that an entity invokes, and that have to be functions.
fn callees(entity: &Entity) -> &[EntityName] {
    match entity {
        Entity::Action(action) => action.components(),
        Entity::Rule(rule) => std::slice::from_ref(&rule.action),
        _ => &[],
    }
}
