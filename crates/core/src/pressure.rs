//! How busy a host's processors are, and how hard it pages.

use crate::time::Time;

/// What uses the host's processors divided by this is held back by them when they are saturated.
const BOUND_DIVISOR: u32 = 5;
/// A host is saturated from this share on, and idle below the other. The gap keeps work from moving back and forth.
const SATURATED_PERCENT: u32 = 90;
const IDLE_PERCENT: u32 = 50;

/// What peers are told. It takes two measurements in a row to be idle or saturated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Pressure {
    Idle,
    /// Also a host that does not tell.
    #[default]
    Moderate,
    Saturated,
}

/// How far a node's containers exceed its memory. The least suits a new container best, and both figures are coarse.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Paging {
    /// 0 while they seldom wait for a page. Each further level stands for four times as many waits.
    pub level: u8,
    /// By how many quarters of the memory their charges exceed it.
    pub excess: u8,
}

impl Paging {
    /// The `excess` of charges that are twice the memory.
    pub(crate) const EXCESS_STEPS: u64 = 4;
}

/// The use of a host's processors since the last measurement, which the driver takes about once a second.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ProcessorUse {
    /// The share of the time in which the processors were busy, or the quota was used up.
    pub busy_percent: u32,
    /// What the node may use, in percent of one processor.
    pub available_percent: u32,
    /// What the [measured containers](crate::node::Inventory::measured_containers) have used, in the same unit.
    pub containers: Vec<(u64, u32)>,
}

/// This node's latest measurements.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Processors {
    pub(crate) pressure: Pressure,
    pub(crate) latest: Pressure,
    pub(crate) available_percent: u32,
    pub(crate) measured_at: Time,
    /// No further container is relieved before then.
    pub(crate) settled_at: Time,
}

impl Processors {
    /// Whether a quota leaves the node less than one processor.
    pub(crate) fn is_less_than_one(&self) -> bool {
        (1..100).contains(&self.available_percent)
    }

    /// How many calls the host works on at once. Each takes a processor in the agent, and one in a container.
    pub(crate) fn calls_at_once(&self) -> u64 {
        u64::from(self.available_percent / 200).max(1)
    }

    pub(crate) fn add(&mut self, measured: &ProcessorUse, now: Time) {
        let latest = match measured.busy_percent {
            ..IDLE_PERCENT => Pressure::Idle,
            SATURATED_PERCENT.. => Pressure::Saturated,
            _ => Pressure::Moderate,
        };
        let pressure = if latest == self.latest { latest } else { Pressure::Moderate };
        *self = Self { pressure, latest, available_percent: measured.available_percent, measured_at: now, ..*self };
    }

    pub(crate) fn is_saturated(&self) -> bool {
        self.pressure == Pressure::Saturated
    }

    /// Whether the host is saturated, and so holds back what uses so much of one processor.
    pub(crate) fn holds_back(&self, percent: u32) -> bool {
        self.is_saturated() && percent > self.available_percent / BOUND_DIVISOR
    }
}
