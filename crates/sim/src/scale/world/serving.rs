//! Deploys a busy app, and measures the processors of its hosts.

use embermesh_core::Input;
use embermesh_core::message::StartAhead;
use embermesh_core::time::SECOND;

use super::{Event, World};
use crate::scale::busy::App;
use crate::scale::servers::Servers;

impl World<'_> {
    pub(super) fn deploy(&mut self, app: App) {
        self.servers = Some(Servers::new(app));
        let spec = self.workload.actions[0].spec.clone();
        let hosts = self.hosts.len();
        for host in 0..hosts {
            let containers = (host..app.copies).step_by(hosts).count() as u32;
            let message = StartAhead {
                action: spec.action.clone(),
                revision: spec.revision.clone(),
                containers,
                succeeds: None,
                is_offer: false,
            };
            self.step(host, Input::StartAheadReceived { message: Box::new(message), spec: Some(spec.clone()) });
            let first = self.random.below(SECOND);
            self.after(first, Event::Measure { host });
        }
    }

    pub(super) fn measure_processors(&mut self, host: usize) {
        let Some(mut used) = self.servers.as_mut().map(|servers| servers.measure(self.now, host, SECOND)) else {
            return;
        };
        let wanted = self.hosts[host].node.inventory().measured_containers();
        used.containers.retain(|(number, _)| wanted.contains(number));
        self.step(host, Input::ProcessorsUsed(used));
        self.after(SECOND, Event::Measure { host });
    }
}
