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

# Adds what compiled modules expect of any Linux with glibc, and the data that libraries read.
put_system() {
    local folder name data
    folder=$(dirname "$(find "$ROOT" -name libc.so.6 -printf '/%P' -quit)")
    # The libraries that manylinux wheels do not bring along. Before version 2.34, glibc resolves names with libnss.
    local needed=(libdl.so.2 libgcc_s.so.1 libm.so.6 libpthread.so.0 libresolv.so.2 librt.so.1 libstdc++.so.6
        libutil.so.1 libz.so.1)
    local optional=(libanl.so.1 libatomic.so.1 libcrypt.so.1 libexpat.so.1 libgomp.so.1 libmvec.so.1 libnsl.so.1
        libnss_dns.so.2 libnss_files.so.2 "$@")
    for name in "${needed[@]}" "${optional[@]}"; do
        if [ -e "$folder/$name" ]; then
            install -D -m 755 "$folder/$name" "$ROOT$folder/$name"
            put_libraries "$folder/$name"
        elif [[ " ${needed[*]} " == *" $name "* ]]; then
            warn "the image lacks $name, as this host does: compiled modules may not load"
        fi
    done
    for data in /etc/ssl/certs/ca-certificates.crt /usr/share/zoneinfo /usr/lib/locale/C.{utf8,UTF-8} \
        /etc/{services,protocols,mime.types} /usr/lib/os-release; do
        [ ! -e "$data" ] || { mkdir -p "$ROOT${data%/*}" && cp -RH "$data" "$ROOT$data"; }
    done
    [ -d "$ROOT/etc/ssl" ] || warn "the image trusts no certificates, as this host has none: apt-get install ca-certificates"
    [ -d "$ROOT/usr/share/zoneinfo" ] || warn "the image lacks time zones, as this host does: apt-get install tzdata"
    mkdir -p "$ROOT/usr/lib/ssl"
    ln -s /etc/ssl/certs/ca-certificates.crt "$ROOT/usr/lib/ssl/cert.pem"
    echo 'hosts: files dns' > "$ROOT/etc/nsswitch.conf"
    printf 'root:x:0:\naction:x:65532:\n' > "$ROOT/etc/group"
    # Modules run these to learn about the processor and the libraries.
    for name in /bin/{cat,sh,uname} /usr/bin/{getconf,ldd}; do
        [ ! -x "$name" ] || put "$name"
    done
    if [ -x /sbin/ldconfig ]; then
        put /sbin/ldconfig
        [ ! -x /sbin/ldconfig.real ] || put /sbin/ldconfig.real
        /sbin/ldconfig -X -r "$ROOT" 2> /dev/null || warn "the image has no index of its libraries"
    fi
}

# import_as IMAGE
import_as() {
    command -v docker > /dev/null || fail "docker is not on the PATH"
    # Keep modification times: Python uses them to validate its cached bytecode.
    tar -C "$ROOT" --sort=name --owner=0 --group=0 -c . | docker import - "$1" > /dev/null
    echo "$1: $(docker image inspect -f '{{.Size}}' "$1" | awk '{ printf "%.1f MB", $1 / 1e6 }')"
}
