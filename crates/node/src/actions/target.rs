//! Resolves the name in a call to an action, with the package and the binding that the name leads through.
//!
//! All bindings of a package share the containers of its actions. So the origin of a call adds the parameters of package
//! and binding to the call's, and the container's owner adds the action's own, as it does for any action.

use std::sync::Arc;

use bytes::Bytes;
use embermesh_types::action::{KeyValue, Kind};
use embermesh_types::annotations::FINAL;
use embermesh_types::name::EntityName;
use embermesh_types::{json, name};

use super::registry::RegistryError;
use super::{Actions, parameters};
use crate::actions::registry::entity::{Action, Package};

/// The action that a name resolves to.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) action: Arc<Action>,
    pub(crate) package: Option<BoundPackage>,
}

/// The package that a name resolves to.
#[derive(Debug, Clone)]
pub(crate) struct BoundPackage {
    /// The package that has the actions.
    pub(crate) provider: Arc<Package>,
    pub(crate) binding: Option<Arc<Package>>,
}

impl Actions {
    pub(crate) async fn resolve(self: &Arc<Self>, namespace: &str, name: &str) -> Result<Target, RegistryError> {
        let (Some(package), action) = name::split(name) else {
            return Ok(Target { action: self.find(namespace, name).await?, package: None });
        };
        let package = self.resolve_package(namespace, package).await?;
        let name = [&package.provider.name, action].join("/");
        let action = self.find(&package.provider.namespace, &name).await?;
        Ok(Target { action, package: Some(package) })
    }

    pub(crate) async fn resolve_package(
        self: &Arc<Self>,
        namespace: &str,
        name: &str,
    ) -> Result<BoundPackage, RegistryError> {
        let named = self.find::<Package>(namespace, name).await?;
        let Some(bound) = &named.binding else { return Ok(BoundPackage { provider: named, binding: None }) };
        if named.borrows {
            self.check_borrowed(&named.namespace, bound)?;
        }
        let provider = self.find::<Package>(&bound.namespace, &bound.name).await?;
        Ok(BoundPackage { provider, binding: Some(named) })
    }

    /// Fails if a namespace refers to what another one does not share.
    pub(crate) fn check_borrowed(&self, borrower: &str, to: &EntityName) -> Result<(), RegistryError> {
        if borrower == to.namespace { Ok(()) } else { self.registry().check_shared(&to.namespace, &to.name) }
    }
}

impl BoundPackage {
    /// The package's parameters, overridden by the binding's.
    pub(crate) fn parameters(&self) -> Vec<&KeyValue> {
        parameters::overlay(self.layers())
    }

    fn layers(&self) -> impl Iterator<Item = &KeyValue> {
        self.provider.parameters.iter().chain(self.binding.iter().flat_map(|binding| binding.parameters.iter()))
    }
}

/// For a call that has its inherited parameters already.
impl From<Arc<Action>> for Target {
    fn from(action: Arc<Action>) -> Self {
        Self { action, package: None }
    }
}

impl Target {
    /// Whether the name leads through a binding of a shared package.
    pub(crate) fn is_borrowed(&self) -> bool {
        matches!(&self.package, Some(BoundPackage { binding: Some(binding), .. }) if binding.borrows)
    }

    /// All parameters that the action has by this name: the package's, then the binding's, then its own.
    pub(crate) fn parameters(&self) -> Vec<&KeyValue> {
        parameters::overlay(self.layers())
    }

    pub(crate) fn parameter_bytes(&self) -> usize {
        parameters::bytes_of(self.layers())
    }

    /// A parameter of a `final` action that the call overrides. A parameter that is `null` stays open.
    pub(crate) fn protected_in(&self, params: &[u8]) -> Option<String> {
        if !self.action.has_flag(FINAL) {
            return None;
        }
        let defined = parameters::by_key(self.parameters().into_iter().filter(|own| own.value.get() != "null"));
        let mut overridden = None;
        if !defined.is_empty() {
            json::each_name(params, |name| overridden = overridden.or(defined.get(name))).ok();
        }
        overridden.map(|own| own.key.clone())
    }

    /// The call's parameters with those that the action inherits. The components of a sequence inherit nothing from it.
    pub(crate) fn with_inherited(&self, params: Bytes) -> Bytes {
        let Some(package) = self.package.as_ref().filter(|_| self.action.kind != Kind::Sequence) else { return params };
        let own = parameters::by_key(self.action.parameters.iter());
        let inherited = package.layers().filter(|inherited| !own.contains_key(inherited.key.as_bytes()));
        parameters::with_defaults(inherited, &params).unwrap_or(params)
    }

    fn layers(&self) -> impl Iterator<Item = &KeyValue> {
        self.package.iter().flat_map(BoundPackage::layers).chain(self.action.parameters.iter())
    }
}
