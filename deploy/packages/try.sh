#!/usr/bin/env bash
# Installs, upgrades and removes the .deb on an isolated, clean Debian without Rust. That comes from this host's mirror.
#   deploy/packages/try.sh DEB      (as root, on Debian with debootstrap)
. "$(dirname "$0")/../own-host.sh"
deb="$(realpath "${1:?name the .deb}")"

property() { at systemctl show --property "$1" --value embermesh; }
dpkg_there() { at dpkg "$@" >/dev/null || failed "dpkg $*"; }
greets() { embermesh invoke hello --result | grep --quiet Ada || failed "$1"; passed "$1"; }

new_root
suite="$(. /etc/os-release && echo "$VERSION_CODENAME")"
mirror="$(apt-get indextargets --format '$(REPO_URI)' "Codename: $suite" 'Origin: Debian' | sed -n 1p)"
unshare --mount debootstrap --variant=minbase --include=systemd,python3,iproute2 "$suite" "$root" "$mirror" >/dev/null
cp "$deb" "$root/first.deb"
dpkg-deb --raw-extract "$deb" "$root/next"
sed -i '/^Version:/s/$/.1/' "$root/next/DEBIAN/control"
dpkg-deb -Znone --build "$root/next" "$root/next.deb" >/dev/null
boot
at ip link set lo up

dpkg_there --install /first.deb
expect "installing $(embermesh --version) starts nothing" "$(property ActiveState) $(property UnitFileState)" 'inactive disabled'
at systemctl start embermesh 2>/dev/null && failed 'the unit starts an open node'
expect 'nor does its unit before `init`' "$(at ss --no-header --listening --tcp --udp)" ''
embermesh demo >/dev/null || failed 'demo'
passed 'the demo runs'

embermesh init --node-id n1 >/dev/null || failed 'init'
expect "\`init\` uses the package's unit" "$(property FragmentPath | sed 's|^/usr||') $(property UnitFileState)" \
  '/lib/systemd/system/embermesh.service enabled'
printf 'import os\ndef main(args): return {"hello": os.environ["NAME"]}\n' >"$host/hello.py"
echo Ada | embermesh secret set NAME >/dev/null
embermesh deploy /hello.py --secret NAME >/dev/null
greets 'a function runs'

pid="$(property MainPID)"
dpkg_there --install /next.deb
[ "$(property MainPID)" != "$pid" ] || failed 'an upgrade leaves the old agent running'
greets 'an upgrade restarts the node with its data'

dpkg_there --purge embermesh
expect 'a removal stops it' "$(property ActiveState)" inactive
dpkg_there --install /next.deb
embermesh init >/dev/null || failed 'init after a removal'
greets 'and keeps its data'
