#!/usr/bin/env bash
# Compiles the static programs that users get, and prints their folder.
#   deploy/packages/compile.sh PROGRAM...      (embermesh, embermesh-sim)
set -euo pipefail
cd "$(dirname "$0")/../.."

# With a named target, the flags leave proc-macros alone, which can't be static.
target="$(rustc -vV | sed -n 's/^host: //p')"
# By default the crate getrandom finds libc's function with dlsym. In a static program that fails, and the crate reads
# /dev/urandom instead of the simulator's override, so no seed would replay.
export RUSTFLAGS="${RUSTFLAGS:-} -C target-feature=+crt-static --cfg getrandom_backend=\"linux_getrandom\""
unset CARGO_ENCODED_RUSTFLAGS

# One command for both would give `embermesh` the simulator's tokio, with `test-util`. Naming its package in both keeps the
# features of most other dependencies the same, so these are compiled once.
for program in "$@"; do
  cargo build --profile dist --locked --target "$target" -p embermesh -p "$program" --bin "$program"
done
realpath "${CARGO_TARGET_DIR:-target}/$target/dist"
