//! Which containers of services are broken.

use std::collections::BTreeMap;

use embermesh_types::fault_api::{ServerFault, Symptom};

#[derive(Debug, Default)]
pub(crate) struct Servers {
    faults: Vec<ServerFault>,
    /// The service of each container that has one.
    services: BTreeMap<String, String>,
}

impl Servers {
    pub(crate) fn faults(&self) -> Vec<ServerFault> {
        self.faults.clone()
    }

    /// A fault that stays in the list keeps its container.
    pub(crate) fn set(&mut self, mut faults: Vec<ServerFault>) {
        for fault in &mut faults {
            let earlier = self.faults.iter().position(|it| it.action == fault.action && it.how == fault.how);
            fault.container = earlier.and_then(|at| self.faults.remove(at).container);
        }
        self.faults = faults;
    }

    pub(super) fn note_start(&mut self, container: &str, service: &str) {
        self.services.insert(container.to_owned(), service.to_owned());
    }

    pub(super) fn note_removal(&mut self, container: &str) {
        self.services.remove(container);
    }

    /// The container gets a request, so a fault that waits for its service strikes it.
    pub(super) fn strike(&mut self, container: &str) -> Option<Symptom> {
        self.symptom(container).or_else(|| {
            let service = self.services.get(container)?;
            let fault = self.faults.iter_mut().find(|fault| fault.container.is_none() && fault.action == *service)?;
            fault.container = Some(container.to_owned());
            Some(fault.how)
        })
    }

    pub(super) fn symptom(&self, container: &str) -> Option<Symptom> {
        self.faults.iter().find(|fault| fault.container.as_deref() == Some(container)).map(|fault| fault.how)
    }
}
