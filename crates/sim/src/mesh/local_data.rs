//! Databases that services write outside a volume. Models the driver's search for them, and checks that the core keeps them.

use embermesh_core::output::EndCause;
use embermesh_core::{ActionId, Input, Output};

use super::world::World;

impl World {
    pub(crate) fn write_data(&mut self, host: usize, nth: usize) {
        let here = &self.hosts[host];
        let Some(node) = here.node.as_ref().filter(|_| here.driver.stalled_until <= self.now) else { return };
        let is_service =
            |action: &ActionId| self.registries[host].iter().any(|it| it.action == *action && it.is_service());
        let serving = node.containers().filter(|view| !view.container.is_starting() && !view.container.is_ending());
        let numbers = Vec::from_iter(serving.filter(|it| is_service(&it.container.action)).map(|it| it.id.number));
        if let Some(number) = numbers.get(nth % numbers.len().max(1)) {
            self.report_data(host, *number, true);
        }
    }

    /// Lets the containers with data end like all others. Returns whether there were any.
    pub(crate) fn delete_data(&mut self) -> bool {
        let mut had_any = false;
        for host in 0..self.hosts.len() {
            let containers = self.hosts[host].driver.containers.iter().filter(|(_, container)| container.has_data);
            for number in Vec::from_iter(containers.map(|(number, _)| *number)) {
                self.report_data(host, number, false);
                had_any = true;
            }
        }
        had_any
    }

    /// No container with data ends for idleness, and none starts beside one.
    pub(crate) fn check_keeps_data(&mut self, host: usize, outputs: &[Output]) {
        for output in outputs {
            let here = &self.hosts[host];
            let has_data = |number| here.driver.containers.get(&number).is_some_and(|container| container.has_data);
            match output {
                Output::RemoveContainer { container, removal } => match (removal.cause, has_data(*container)) {
                    (EndCause::Idle, true) => self.violate("idleness drops a database", format!("{output:?}")),
                    (EndCause::Evicted, true) => self.note("data evicted"),
                    (EndCause::Duplicate, _) => self.note("duplicate retired"),
                    _ => {}
                },
                Output::StartContainer { action, revision, .. } => {
                    let is_second = here.node.iter().flat_map(|node| node.containers()).any(|other| {
                        (&other.container.action, &other.container.revision) == (action, revision)
                            && !other.container.is_ending()
                            && has_data(other.id.number)
                    });
                    if is_second {
                        self.violate("a container starts beside a database", format!("{output:?}"));
                    }
                }
                _ => {}
            }
        }
    }

    fn report_data(&mut self, host: usize, container: u64, has_local_data: bool) {
        // Timers that are due come before the search.
        self.deliver(host, Input::Tick);
        self.hosts[host].driver.containers.entry(container).and_modify(|entry| entry.has_data = has_local_data);
        self.deliver(host, Input::FilesSearched { container, has_local_data });
    }
}
