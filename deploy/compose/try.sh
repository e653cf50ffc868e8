#!/usr/bin/env bash
# Checks that the three nodes form a secured mesh, share one container, and restart after a clean stop. Then cleans up.
#   deploy/build-image.sh && deploy/compose/try.sh      (as root)
set -euo pipefail
here="$(cd "$(dirname "$0")" && pwd)"
EMBERMESH_DATA="$(mktemp --directory)"
# Separate names and ports avoid conflicts with a running mesh.
export EMBERMESH_DATA EMBERMESH_CLUSTER="try-$$" EMBERMESH_PROJECT="embermesh-try-$$"
export EMBERMESH_PORT1=20233 EMBERMESH_PORT2=20234 EMBERMESH_PORT3=20235
export EMBERMESH_MESH1=20411 EMBERMESH_MESH2=20412 EMBERMESH_MESH3=20413
ours=(--filter "label=embermesh.cluster=$EMBERMESH_CLUSTER")
trap '"$here/up.sh" down || true
  docker ps --all --quiet "${ours[@]}" | xargs --no-run-if-empty docker rm --force >/dev/null
  rm --recursive --force "$EMBERMESH_DATA"' EXIT

"$here/up.sh"
fail() { echo "FAILED: $1" >&2; exit 1; }
node() {
  docker ps --all --quiet --filter "label=com.docker.compose.project=$EMBERMESH_PROJECT" \
    --filter "label=com.docker.compose.service=n$1"
}
at() { docker exec "$(node "$1")" /embermesh --api "127.0.0.1:$((EMBERMESH_PORT1 + $1 - 1))" "${@:2}"; }
soon() {
  for _ in $(seq 100); do "$@" >/dev/null 2>&1 && return; sleep 0.2; done
  fail "not in time: $*"
}
code="$(curl --silent --output /dev/null --write-out '%{http_code}' "http://127.0.0.1:$EMBERMESH_PORT2/mesh/v1/status")"
[ "$code" = 401 ] || fail "a call without a key got $code"
at 1 action create hello builtin:echo --concurrency 4
containers=()
for n in 1 2 3; do
  # Another node may take a second to hear of the action, and of the container.
  soon at $n action get hello
  sleep 1
  containers+=("$(at $n invoke hello --result | grep --only-matching '"container": *"[^"]*"')")
done
running="$(docker ps --quiet "${ours[@]}" | wc --lines)"
if [ "$(printf '%s\n' "${containers[@]}" | sort --unique | wc --lines)" != 1 ] || [ "$running" != 1 ]; then
  fail "answered by ${containers[*]}; $running containers on the engine"
fi
echo "ok: one container of the host's engine has served all three nodes: ${containers[0]}"

# At a shutdown the agents get SIGTERM and exit 0, after which `restart: on-failure` would leave them down.
is_back() { [ "$(docker inspect --format '{{.RestartCount}}' "$(node "$1")")" -gt 0 ] && at "$1" invoke hello; }
for n in 1 2 3; do kill -TERM "$(docker inspect --format '{{.State.Pid}}' "$(node $n)")"; done
for n in 1 2 3; do soon is_back $n; done
for n in 2 3; do soon at 1 status --node n$n; done
echo 'ok: all three came back by themselves, as members'
