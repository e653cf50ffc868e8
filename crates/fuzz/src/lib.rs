//! Fuzz targets for the parsers that we wrote and strangers reach. Each checks a property, and panics if it is broken.
//!
//! `cargo test` plays mutations of each target's samples from a fixed seed. The script `run` lets libFuzzer search.
//! An input that it finds belongs into the tests of the parser's own crate.
#![allow(clippy::unwrap_used)]

mod archives;
mod frames;
mod messages;
mod records;
mod values;

#[derive(Debug)]
pub struct Target {
    pub name: &'static str,
    pub check: fn(&[u8]),
    /// Valid inputs to begin with.
    pub samples: fn() -> Vec<Vec<u8>>,
}

pub const TARGETS: [Target; 6] = [
    Target { name: "http", check: messages::check, samples: messages::samples },
    Target { name: "frames", check: frames::check, samples: frames::samples },
    Target { name: "gossip", check: values::check_gossip, samples: values::gossip_samples },
    Target { name: "tokens", check: values::check_token, samples: values::token_samples },
    Target { name: "archives", check: archives::check, samples: archives::samples },
    Target { name: "records", check: records::check, samples: records::samples },
];

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use embermesh_host::rng::Rng;

    use super::*;

    const INPUTS: usize = 1_000;

    fn mutated(samples: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
        let mut input = rng.pick(samples).unwrap().clone();
        for _ in 0..rng.between(1, 3) {
            let (at, other) = (rng.below(input.len() + 1), rng.pick(samples).unwrap());
            let end = input.len().min(at + rng.below(4));
            let piece = match rng.below(3) {
                0 => rng.bytes(end - at),
                1 => rng.pick(&["", "0", "-1", "18446744073709551615", "\r\n", ",", "../"]).unwrap().as_bytes().into(),
                _ => other[rng.below(other.len())..].iter().copied().take(rng.below(32)).collect(),
            };
            input.splice(at..end, piece);
        }
        input
    }

    #[test]
    fn every_parser_keeps_its_property_on_its_samples_and_on_mutations_of_them() {
        for Target { name, check, samples } in TARGETS {
            let (samples, mut rng) = (samples(), Rng::new(1));
            for input in samples.iter().cloned().chain((0..INPUTS).map(|_| mutated(&samples, &mut rng))) {
                assert!(catch_unwind(|| check(&input)).is_ok(), "{name}: {}", input.escape_ascii());
            }
        }
    }
}
