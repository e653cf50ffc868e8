//! Seeded random numbers for all simulations.
//!
//! The mutation gate's cases and the published figures depend on the exact sequences, so each simulation keeps its
//! source. New code uses [`Rng::new`].

use embermesh_host::rng;

#[derive(Debug, Clone)]
pub(crate) enum Rng {
    SplitMix(rng::Rng),
    Xorshift(u64),
    XorshiftStar(u64),
}

impl Rng {
    /// Each name under a seed has an independent stream.
    pub(crate) fn new(seed: u64, stream: &str) -> Self {
        let seeded = |seed| Self::SplitMix(rng::Rng::new(seed));
        stream.bytes().fold(seeded(seed), |mut rng, byte| seeded(rng.next() ^ u64::from(byte)))
    }

    pub(crate) fn for_gate(seed: u64) -> Self {
        Self::Xorshift(seed | 1)
    }

    pub(crate) fn for_scale(seed: u64, stream: u64) -> Self {
        // The state must not be 0. The shift keeps the bit that ensures it from making two seeds the same.
        let mut rng = Self::XorshiftStar(((seed ^ stream.wrapping_mul(0x9e37_79b9_7f4a_7c15)) << 1) | 1);
        for _ in 0..4 {
            rng.next();
        }
        rng
    }

    pub(crate) fn next(&mut self) -> u64 {
        match self {
            Self::SplitMix(rng) => rng.between(0, u64::MAX),
            Self::Xorshift(state) => {
                *state ^= *state << 13;
                *state ^= *state >> 7;
                *state ^= *state << 17;
                *state
            }
            Self::XorshiftStar(state) => {
                *state ^= *state >> 12;
                *state ^= *state << 25;
                *state ^= *state >> 27;
                state.wrapping_mul(0x2545_f491_4f6c_dd1d)
            }
        }
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        let weak_bits = match self {
            Self::SplitMix(_) => 0,
            Self::Xorshift(_) => 3,
            Self::XorshiftStar(_) => 1,
        };
        (self.next() >> weak_bits) % bound.max(1)
    }

    pub(crate) fn within(&mut self, least: u64, most: u64) -> u64 {
        least + self.below(most - least + 1)
    }

    pub(crate) fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Above 0, at most 1.
    pub(crate) fn unit(&mut self) -> f64 {
        ((self.next() >> 11) + 1) as f64 / (1_u64 << 53) as f64
    }

    /// With mean 1.
    pub(crate) fn exponential(&mut self) -> f64 {
        -self.unit().ln()
    }

    pub(crate) fn log_normal(&mut self, median: f64, sigma: f64) -> f64 {
        let normal = (-2.0 * self.unit().ln()).sqrt() * (std::f64::consts::TAU * self.unit()).cos();
        median * (sigma * normal).exp()
    }
}
