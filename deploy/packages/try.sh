#!/usr/bin/env bash
# Installs, uses, upgrades and removes the .deb on an isolated, clean Debian without Rust, and then tries the tarball.
#   deploy/packages/try.sh FOLDER SUITE      (such as target/packages trixie; as root, on Debian with debootstrap)
. "$(dirname "$0")/../own-host.sh"
packages="${1:?name the folder with the packages}" suite="${2:?name a suite, such as trixie}"

property() { at systemctl show --property "$1" --value embermesh; }
dpkg_there() { at dpkg "$@" >/dev/null || failed "dpkg $*"; }
greets() { embermesh invoke hello --result | grep --quiet Ada || failed "$1"; passed "$1"; }

# check WHAT COMMAND...: shows the output of a command that fails, and goes on.
check() {
  local said
  if said="$("${@:2}" 2>&1)"; then passed "$1"; else printf 'FAILED: %s\n%s\n' "$1" "$said" >&2 && status=1; fi
}

# says PATTERN COMMAND...: the command prints this, and ends neither by a panic (101) nor by a signal.
says() {
  local said code=0
  said="$("${@:2}" 2>&1)" || code=$?
  printf '%s\nexit code %s\n' "$said" $code
  [ $code -lt 100 ] && grep --quiet --extended-regexp "$1" <<<"$said"
}

stranger() { at env --unset HOME setpriv --reuid 54321 --regid 54321 --clear-groups "$@"; }

# joins NAME DIGIT: an agent finds the node `named` by this name, and outlives the look-ups of unknown ones.
joins() {
  local id="by-${1%%.*}" deadline=$((SECONDS + 60))
  open_agent "$id" "$2" --join "$1:7421" --join unknown.test:7421 --join unknown.local:7421 || deadline=0
  until embermesh members --api 127.0.0.1:3241 | grep --quiet "$id .* live "; do
    [ $SECONDS -lt $deadline ] || { at systemctl status "$id"; at systemctl stop "$id"; return 1; }
    sleep 0.2
  done
  at systemctl is-active "$id" && at systemctl stop "$id"
}

# open_agent ID DIGIT OPTION...: starts the unit ID, whose ports end in the digit.
open_agent() {
  at systemd-run --quiet --unit "$1" --service-type notify embermesh agent --node-id "$1" --data-dir "/var/lib/$1" \
    --memory 1GiB --mesh "127.0.0.1:742$2" --api "127.0.0.1:324$2" "${@:3}"
}

try_names() {
  open_agent named 1 || failed 'an open agent'
  check 'a name in /etc/hosts resolves' joins listed.test 4
  check 'so does one that only a module knows' joins module.localhost 5
  for name in unknown.test unknown.local; do
    check "$name gives an error message" says "^error: .*$name" embermesh status --api "http://$name:3241"
  done
  check 'a user without a name and a home runs a command' says named stranger embermesh members --api 127.0.0.1:3241
  check 'and is asked for a data folder' says '^error: .*--data-dir' stranger timeout 60 embermesh agent
  at systemctl stop named
}

# Two runs of one seed must write the same report.
replays() {
  at sh -ec 'cd "$(mktemp -d)"
    embermesh chaos example >starter.toml
    for run in 1 2; do embermesh chaos run --scenario starter.toml --simulate --seed 7 --report report; mv report $run; done
    diff --recursive --brief 1 2'
}

# runs_in_image SCRIPT FILE CODE
runs_in_image() {
  echo "$3" >"$host/$2"
  at "/usr/share/embermesh/images/$1.sh" /usr/bin/embermesh &&
    embermesh deploy "/$2" --api 127.0.0.1:3243 &&
    says Ada embermesh invoke "${2%.*}" -p name Ada --result --api 127.0.0.1:3243
}

# has_named_files PREFIX: each packaged path that the docs or the program name is there.
has_named_files() {
  at sh -ec 'cd "$0"
    grep -rahoE "/usr/share/(doc/)?embermesh/[a-zA-Z/-]*(\.(sh|md|ya?ml|json))?" bin/embermesh share/embermesh share/doc/embermesh >/named
    sed s,^/usr/,, /named | sort -u | xargs ls -d' "$1"
}

# try_contents PREFIX
try_contents() {
  check "$1 has the files that docs and messages name" has_named_files "$1"
  check 'its simulator replays a seed' replays
  check 'its script makes an image of the agent' at "$1/share/embermesh/build-image.sh"
  check 'which runs' says '^embermesh ' at docker run --rm --network none embermesh --version
}

try_images() {
  open_agent images 3 --engine docker || failed 'an agent with Docker'
  check 'the Python image runs a function' runs_in_image python py.py 'def main(args): return args'
  check 'the Node.js image runs a function' runs_in_image nodejs js.js 'function main(args) { return args }'
  check 'the native image takes a shell' at /usr/share/embermesh/images/native.sh /usr/bin/embermesh with-shell /bin/sh
  at systemctl stop images
}

status=0
new_root
archive="$("$(dirname "$0")/clean-debian.sh" "$suite")"
tar -C "$root" --numeric-owner -xf "$archive"
echo '127.0.0.1 localhost listed.test' >"$root/etc/hosts"
# No name server runs, so an unknown name passes through every module.
rm -f "$root"/etc/systemd/system/{,*/}*resolve*
printf '%s\n' {passwd,group}': files systemd' 'hosts: files myhostname mdns4_minimal resolve dns' >"$root/etc/nsswitch.conf"
cp "$packages"/*.deb "$root/first.deb"
cp "$packages"/*.tar.gz "$root/embermesh.tar.gz"
dpkg-deb --raw-extract "$root/first.deb" "$root/next"
sed -i '/^Version:/s/$/.1/' "$root/next/DEBIAN/control"
dpkg-deb -Znone --build "$root/next" "$root/next.deb" >/dev/null
boot
at ip link set lo up

dpkg_there --install /first.deb
expect "installing $(embermesh --version) starts nothing" "$(property ActiveState) $(property UnitFileState)" 'inactive disabled'
at systemctl start embermesh 2>/dev/null && failed 'the unit starts an open node'
expect 'nor does its unit before `init`' "$(at ss --no-header --listening --tcp --udp)" ''
check 'the demo runs' embermesh demo
try_names
at systemctl start docker || failed 'Docker'
try_contents /usr
try_images

embermesh init --node-id n1 --ingress 127.0.0.1:8080 >/dev/null || failed 'init'
expect "\`init\` uses the package's unit" "$(property FragmentPath | sed 's|^/usr||') $(property UnitFileState)" \
  '/lib/systemd/system/embermesh.service enabled'
printf 'import os\ndef main(args): return {"hello": os.environ["NAME"]}\n' >"$host/hello.py"
echo Ada | embermesh secret set NAME >/dev/null
embermesh deploy /hello.py --secret NAME >/dev/null
greets 'a function runs'

deploy_site
server="$(visit)"
dpkg_there --install /next.deb
expect 'an upgrade runs the new program' "$(at readlink "/proc/$(property MainPID)/exe")" /usr/bin/embermesh
expect 'with the same server' "$(visit)" "$server"
greets 'and its data'

dpkg_there --purge embermesh
expect 'a removal stops it' "$(property ActiveState)" inactive
soon 10 'and its containers' has_no_scope
check 'in good order' has_saved
dpkg_there --install /next.deb
embermesh init >/dev/null || failed 'init after a removal'
greets 'and keeps its data'

dpkg_there --purge embermesh
at tar -xf /embermesh.tar.gz -C /usr/local --strip-components=1
try_contents /usr/local
exit $status
