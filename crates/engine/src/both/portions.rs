//! Divides a node's memory between its two engines, about as the kernel would under one limit: the running containers get
//! theirs first, and then the paused ones. What is left goes to both alike.

use crate::MemoryUse;
use crate::shared_limit::Portion;

/// An engine may grow by the memory divided by this until the next division, a second later.
const HEADROOM_DIVISOR: u64 = 16;

/// What an engine's containers hold, in memory and in swap.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Demand {
    containers: usize,
    running_mb: u64,
    paused_mb: u64,
    swap_mb: u64,
}

impl Demand {
    pub(crate) fn add(&mut self, used: &MemoryUse, is_paused: bool) {
        let swap_mb = u64::from(used.swap_mb());
        let sum_mb = if is_paused { &mut self.paused_mb } else { &mut self.running_mb };
        *sum_mb += u64::from(used.mb().unwrap_or(0)) + swap_mb;
        self.swap_mb += swap_mb;
        self.containers += 1;
    }
}

pub(super) fn of(memory_mb: u64, [first, second]: [Demand; 2]) -> [Portion; 2] {
    let headroom_mb = memory_mb / HEADROOM_DIVISOR;
    let mut given_mb = [0; 2];
    let mut left_mb = memory_mb;
    let running_mb = [first.running_mb + headroom_mb, second.running_mb + headroom_mb];
    for wanted_mb in [running_mb, [first.paused_mb, second.paused_mb], [memory_mb; 2]] {
        let all_mb = (wanted_mb[0] + wanted_mb[1]).max(1);
        let shared_mb = left_mb.min(all_mb);
        for (given_mb, wanted_mb) in given_mb.iter_mut().zip(wanted_mb) {
            *given_mb += shared_mb * wanted_mb / all_mb;
        }
        left_mb -= shared_mb;
    }
    let portion = |given_mb: u64, other: Demand| match other.containers {
        0 => Portion::WHOLE,
        _ => Portion { permille: (1000 * given_mb).div_ceil(memory_mb.max(1)), others_swap_mb: other.swap_mb },
    };
    [portion(given_mb[0], second), portion(given_mb[1], first)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn divided(first: [u64; 2], second: [u64; 2]) -> [u64; 2] {
        let demand = |[running_mb, paused_mb]: [u64; 2]| Demand {
            containers: usize::from(running_mb + paused_mb > 0),
            running_mb,
            paused_mb,
            swap_mb: 0,
        };
        of(1600, [demand(first), demand(second)]).map(|portion| portion.permille * 16 / 1000 * 100)
    }

    #[test]
    fn engines_that_fit_get_what_they_hold_and_half_of_the_rest() {
        assert_eq!(divided([100, 700], [200, 200]), [1000, 600]);
    }

    #[test]
    fn paused_containers_of_one_engine_make_way_for_running_ones_of_the_other() {
        assert_eq!(divided([0, 9000], [1100, 0]), [400, 1200]);
    }

    #[test]
    fn an_engine_without_containers_takes_nothing_but_has_room_for_a_start() {
        assert_eq!(divided([0, 9000], [0, 0]), [1600, 100]);
    }
}
