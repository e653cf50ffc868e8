#!/usr/bin/env bash
# Installs this repository's last commit with cargo, and runs the demo outside the checkout.
#   deploy/packages/try-cargo.sh [OPTION OF CARGO INSTALL…]      (--debug builds sooner)
set -euo pipefail
repository="$(cd "$(dirname "$0")/../.." && pwd)"
commit="$(git -C "$repository" rev-parse HEAD)"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
cd "$work"
cargo install --locked --git "file://$repository" --rev "$commit" --root "$work" "$@" embermesh
bin/embermesh --version | grep "${commit:0:7}"
bin/embermesh demo
