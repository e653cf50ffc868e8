#!/usr/bin/env bash
# An image for Node.js actions: the Embermesh executable, and Debian's node of this host with the module `openwhisk`.
#
#   nodejs.sh EMBERMESH [IMAGE]
. "$(dirname "$0")/rootfs.sh"

[ $# -ge 1 ] || fail "usage: nodejs.sh EMBERMESH [IMAGE]"
NODE=$(readlink -f /usr/bin/node) || true
[ -x "$NODE" ] || fail "there is no /usr/bin/node: apt-get install nodejs"

put "$1" /embermesh
put "$NODE"
[ "$NODE" = /usr/bin/node ] || ln -s "$NODE" "$ROOT/usr/bin/node"
# Debian's own package keeps the built-in modules' JavaScript outside of the executable.
for folder in /usr/share/nodejs; do
    [ ! -d "$folder" ] || { mkdir -p "$ROOT/usr/share" && cp -a "$folder" "$ROOT$folder"; }
done
# `npm install -g` keeps a module's dependencies in its folder.
IFS=: read -ra folders <<< "${NODE_PATH:+$NODE_PATH:}/usr/local/lib/node_modules:/usr/lib/node_modules"
MODULE=$ROOT/usr/lib/node_modules/openwhisk
for folder in "${folders[@]}"; do
    [ -d "$folder/openwhisk" ] || continue
    mkdir -p "${MODULE%/*}"
    cp -aL "$folder/openwhisk" "$MODULE"
    break
done
[ -d "$MODULE" ] || warn "the image lacks the module openwhisk, as this host does: npm install -g openwhisk"
put_system
import_as "${2:-embermesh-nodejs}"
