//! libFuzzer on the target that `FUZZ_TARGET` names. It first writes the target's samples to `FUZZ_CORPUS`.
#![no_main]
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fs};

use embermesh_fuzz::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let (name, names) = (env::var("FUZZ_TARGET").unwrap(), TARGETS.map(|target| target.name));
    let target = TARGETS.into_iter().find(|target| target.name == name);
    target.unwrap_or_else(|| panic!("there is no target `{name}`: use one of {names:?}"))
});

libfuzzer_sys::fuzz_target!(
    init: {
        let corpus = PathBuf::from(env::var_os("FUZZ_CORPUS").unwrap());
        for (number, sample) in (TARGET.samples)().iter().enumerate() {
            fs::write(corpus.join(format!("sample-{number}")), sample).unwrap();
        }
    },
    |input: &[u8]| (TARGET.check)(input)
);
