#!/usr/bin/env bash
# An image for Python actions: the Embermesh executable, and Debian's python3 of this host, with its standard library
# and `requests`.
#
#   python.sh EMBERMESH [IMAGE]
. "$(dirname "$0")/rootfs.sh"

[ $# -ge 1 ] || fail "usage: python.sh EMBERMESH [IMAGE]"
PYTHON=$(readlink -f /usr/bin/python3) || true
[ -x "$PYTHON" ] || fail "there is no /usr/bin/python3: apt-get install python3"
LIBRARY=$("$PYTHON" -I -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')

put "$1" /embermesh
put "$PYTHON"
ln -s "$PYTHON" "$ROOT/usr/bin/python3"
mkdir -p "$ROOT$LIBRARY"
# Omit the parts of the standard library that actions don't need.
tar -C "$LIBRARY" --exclude=test --exclude=idlelib --exclude=tkinter --exclude=turtledemo --exclude=lib2to3 \
    --exclude='config-*' --exclude=ensurepip -c . | tar -C "$ROOT$LIBRARY" -x
put_libraries "$LIBRARY"/lib-dynload/*.so
# Prints where `requests` is, and each package outside the standard library that it imports.
REQUESTS='
import site, sys
sys.path += site.getsitepackages()
import requests
for name, module in list(sys.modules.items()):
    file = getattr(module, "__file__", None) or ""
    if "." not in name and "-packages/" in file:
        print(file.rpartition("/__init__.py")[0] or file)
'
if packages=$("$PYTHON" -I -S -c "$REQUESTS" 2> /dev/null); then
    for package in $packages; do
        mkdir -p "$ROOT${package%/*}"
        cp -aL "$package" "$ROOT${package%/*}"
        for extension in $(find "$package" -name '*.so'); do put_libraries "$extension"; done
    done
else
    warn "the image lacks the module requests, as this host does: apt-get install python3-requests"
fi
# manylinux also counts on these, which only wheels for graphics use.
put_system lib{GL.so.1,ICE.so.6,SM.so.6,X11.so.6,Xext.so.6,Xrender.so.1} lib{glib,gobject,gthread}-2.0.so.0
import_as "${2:-embermesh-python}"
