#!/usr/bin/env bash
# Makes an image FROM scratch with the static binary. Needs Docker, and no registry. In the sources it compiles the binary;
# installed by a package, it takes that package's.
#   deploy/build-image.sh [TAG]      (default: embermesh:latest)
set -euo pipefail
cd "$(dirname "$0")"
tag="${1:-embermesh:latest}"

if [ -d packages ]; then programs="$(packages/compile.sh embermesh)"; else programs=../../bin; fi
context="$(mktemp -d)"
trap 'rm -rf "$context"' EXIT
cp "$programs/embermesh" Dockerfile "$context"
docker build --quiet --tag "$tag" "$context" >/dev/null
docker image inspect --format "{{.RepoTags}} {{.Size}} bytes" "$tag"
