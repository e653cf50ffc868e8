#!/usr/bin/env bash
# Prints the path of an archive with a clean Debian for try.sh. It is made from this host's mirror, and kept in target/debian.
#   deploy/packages/clean-debian.sh SUITE      (as root, on Debian with debootstrap)
set -euo pipefail
suite="${1:?name a suite, such as trixie}"
archive="$(realpath -m "$(dirname "$0")/../../target/debian")/$suite-$(cksum <"$0" | cut -d' ' -f1).tar"
echo "$archive"
[ ! -f "$archive" ] || exit 0

packages=(systemd dbus iproute2 python3 nodejs docker.io libnss-{myhostname,resolve,mdns,systemd})
[ "$suite" = bookworm ] || packages+=(docker-cli)
own_suite="$(. /etc/os-release && echo "$VERSION_CODENAME")"
mirror="$(apt-get indextargets --format '$(REPO_URI)' "Codename: $own_suite" 'Origin: Debian' | sed -n 1p)"
[ -n "$mirror" ] || { echo 'error: apt knows no Debian mirror: run `apt-get update`' >&2; exit 1; }

work="$(mktemp -d)"
root="$work/root"
trap 'rm -rf --one-file-system "$work"' EXIT
# The command's mounts and processes end with it. Its output is shown if it fails.
apart() { unshare --mount --pid --fork --kill-child "$@" >"$work/log" 2>&1 || { tail -n 30 "$work/log" >&2; exit 1; }; }

install -D -m 644 /dev/stdin "$root/etc/dpkg/dpkg.cfg.d/no-sync" <<<force-unsafe-io
apart --mount-proc debootstrap --variant=minbase "$suite" "$root" "$mirror"
# No service starts during the installation.
printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d"
cp /etc/hosts "$root/etc"
apart chroot "$root" env -u TMPDIR DEBIAN_FRONTEND=noninteractive LC_ALL=C \
  sh -c "mount -t proc proc /proc && apt-get install --yes --no-install-recommends ${packages[*]}"
rm -f "$root"/{usr/sbin/policy-rc.d,var/cache/apt/archives/*.deb,etc/hosts,etc/hostname,etc/resolv.conf}

mkdir -p "${archive%/*}"
tar -C "$root" --numeric-owner -cf "$archive.part" .
mv "$archive.part" "$archive"
