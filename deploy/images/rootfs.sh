# Functions for the other image scripts. They build a root file system from this host's files, and import it.
# Nothing is downloaded; the engine needs no registry.
set -euo pipefail
umask 022

ROOT=$(mktemp -d)
trap 'rm -rf "$ROOT"' EXIT
mkdir -p "$ROOT/etc" "$ROOT/tmp" "$ROOT/run/embermesh"
# Actions don't run as root, and some storage drivers keep the mode that mktemp gave.
chmod 755 "$ROOT"
chmod 1777 "$ROOT/tmp"
printf 'root:x:0:0:root:/:/none\naction:x:65532:65532:action:/tmp:/none\n' > "$ROOT/etc/passwd"

fail() { echo "error: $*" >&2; exit 1; }
warn() { echo "warning: $*" >&2; }

# Copies a binary's shared libraries and loader to the paths where the loader expects them.
put_libraries() {
    local library
    for library in $(ldd "$@" 2>/dev/null | grep -o '/[^ ]*' | grep -v ':$' | sort -u); do
        [ -e "$ROOT$library" ] || install -D -m 755 "$library" "$ROOT$library"
    done
}

# put PROGRAM [PLACE]: copies an executable and its libraries.
put() {
    [ -x "$1" ] || fail "$1 is no executable file"
    install -D -m 755 "$1" "$ROOT${2:-$1}"
    put_libraries "$1"
}

# import_as IMAGE
import_as() {
    command -v docker > /dev/null || fail "docker is not on the PATH"
    # Keep modification times: Python uses them to validate its cached bytecode.
    tar -C "$ROOT" --sort=name --owner=0 --group=0 -c . | docker import - "$1" > /dev/null
    echo "$1: $(docker image inspect -f '{{.Size}}' "$1" | awk '{ printf "%.1f MB", $1 / 1e6 }')"
}
