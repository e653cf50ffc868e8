//! Checks in the engines that a service never has more containers than its `instances` (P5, V1), whatever the nodes believe. A container
//! counts from its creation to its removal, also on trial. In a mesh that has been split, a single service's counts while its keeper lets it run.

use std::time::Duration;

use embermesh_core::tenure::FEWEST_MEMBERS;

use super::engine::Instance;
use super::service::{self, Instances, Service};
use super::world::{Missed, World};

pub(super) struct InstanceLimit {
    name: &'static str,
    most: usize,
    has_volume: bool,
    /// For how much longer faults may keep nodes apart, before a permit could lapse and be lent again.
    tolerance: Duration,
    checked_at: Duration,
}

impl InstanceLimit {
    pub(super) fn new(name: &'static str, most: usize, permit_ttl: Duration, now: Duration) -> Self {
        Self { name, most, has_volume: false, tolerance: permit_ttl / 2, checked_at: now }
    }

    pub(super) fn of(service: &Service, permit_ttl: Duration, now: Duration) -> Option<Self> {
        let has_volume = service.instances == Instances::OneWithVolume;
        (service.instances != Instances::Many)
            .then(|| Self { has_volume, ..Self::new(service::NAME, 1, permit_ttl, now) })
    }

    /// Call this after each step.
    pub(super) fn check(&mut self, world: &World, is_split: bool) -> Result<(), Missed> {
        if is_split {
            self.tolerance = self.tolerance.saturating_sub(world.elapsed() - self.checked_at);
        }
        self.checked_at = world.elapsed();
        let at = |node| world.engine(node).instances(self.name).into_iter().map(move |instance| (node, instance));
        let mut all: Vec<(usize, Instance)> = (0..world.nodes()).flat_map(at).collect();
        if let Some(many) = all.windows(2).find(|two| self.has_volume && two[0].0 == two[1].0) {
            return Err(self.violation(many));
        }
        all.retain(|(_, instance)| if self.has_volume { instance.may_run } else { !instance.is_out_of_control });
        // A node with a new disk has forgotten the members.
        let is_mesh_whole = !self.tolerance.is_zero() && !world.has_lost_disk() && !self.has_volume;
        if let Some(many) = all.windows(self.most + 1).find(|many| is_mesh_whole || many[0].0 == many[self.most].0) {
            return Err(self.violation(many));
        }
        let keeps_members = (0..world.nodes()).all(|node| !world.host(node).has_left()) && !world.has_lost_disk();
        let has_tenures = world.nodes() >= FEWEST_MEMBERS && keeps_members;
        all.retain(|(_, instance)| instance.may_run && (self.has_volume || has_tenures && self.most == 1));
        if all.len() > 1 { Err(self.violation(&all)) } else { Ok(()) }
    }

    fn violation(&self, many: &[(usize, Instance)]) -> Missed {
        let promise = if self.has_volume { "V1_one_writer" } else { "P5_single_instance_never_runs_twice" };
        format!("{promise}: {}", Vec::from_iter(many.iter().map(|(_, it)| &*it.id)).join(" runs beside "))
    }
}
