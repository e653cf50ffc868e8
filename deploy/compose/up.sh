#!/usr/bin/env bash
# Starts the three nodes, waits until they form a mesh, and shows how to talk to them.
#   EMBERMESH_DATA=DIR deploy/compose/up.sh        (an absolute path without spaces; default: ./embermesh-data)
#   EMBERMESH_DATA=DIR deploy/compose/up.sh down   stops them
#   deploy/compose/up.sh embermesh ARGS...         runs a command at n1
set -euo pipefail
here="$(cd "$(dirname "$0")" && pwd)"
export EMBERMESH_DATA="${EMBERMESH_DATA:-$PWD/embermesh-data}"
case "$EMBERMESH_DATA" in
  /*[[:space:]]* | [!/]*) echo "EMBERMESH_DATA is $EMBERMESH_DATA: give an absolute path without spaces" >&2; exit 2 ;;
esac
if docker compose version > /dev/null 2>&1; then program='docker compose'; else program=docker-compose; fi
# $program is unquoted because it may be two words: `docker compose`.
# shellcheck disable=SC2086
compose() { $program --file "$here/docker-compose.yml" --project-name "${EMBERMESH_PROJECT:-embermesh}" "$@"; }
embermesh() { compose exec -T --env "EMBERMESH_API=127.0.0.1:${EMBERMESH_PORT1:-3233}" n1 /embermesh "$@"; }
case "${1:-}" in
  down) compose down --volumes; exit ;;
  embermesh) "$@"; exit ;;
esac
mkdir -p "$EMBERMESH_DATA"/n1 "$EMBERMESH_DATA"/n2 "$EMBERMESH_DATA"/n3
compose up --detach

deadline=$((SECONDS + 60))
while [ $SECONDS -lt $deadline ]; do
  if [ "$(embermesh members 2>/dev/null | grep --count ' live ')" = 3 ]; then
    printf 'Three nodes are up. Try:\n  %s embermesh members\n' "$0"
    printf 'Other clients need a key:\n  %s embermesh key create guest --rights administer\n' "$0"
    printf 'Stop them with:\n  EMBERMESH_DATA=%s %s down\n' "$EMBERMESH_DATA" "$0"
    exit 0
  fi
  sleep 0.2
done
echo "the nodes do not see each other after a minute; see: $program -f $here/docker-compose.yml -p ${EMBERMESH_PROJECT:-embermesh} logs" >&2
exit 1
