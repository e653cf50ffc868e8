#!/usr/bin/env bash
# Makes a tarball, a .deb and an .rpm of the static binary for this machine's processor, and their checksums.
# Needs a Rust toolchain, git, dpkg-deb and rpmbuild (Debian: apt-get install rpm).
#   deploy/packages/build.sh [FOLDER]      (default: target/packages)
set -euo pipefail
umask 022
here="$(cd "$(dirname "$0")" && pwd)"
out="$(realpath -m "${1:-$here/../../target/packages}")"
cd "$here/../.."
for tool in cargo git dpkg-deb rpmbuild; do
  command -v $tool >/dev/null || { echo "error: $tool is missing; see the top of $0" >&2; exit 1; }
done

# Earlier packages would match the patterns by which these are installed.
[ $# != 0 ] || rm -rf target/packages

# The flag applies only to the final binary, because it would break proc-macros.
cargo rustc --profile dist --locked -p embermesh --bin embermesh -- -C target-feature=+crt-static

work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
usr="$work/root/usr"
install -D "${CARGO_TARGET_DIR:-target}/dist/embermesh" "$usr/bin/embermesh"
put() { install -D -m 644 /dev/stdin "$usr/$1"; }
"$usr/bin/embermesh" completions bash | put share/bash-completion/completions/embermesh
"$usr/bin/embermesh" completions zsh | put share/zsh/site-functions/_embermesh
"$usr/bin/embermesh" completions fish | put share/fish/vendor_completions.d/embermesh.fish
put share/doc/embermesh/copyright <LICENSE
mkdir -p "$usr/share/man/man1" "$out"
(cd "$usr/share/man/man1" && "$usr/bin/embermesh" __manual && gzip -9n ./*)

# With the commit's time, package managers take a later commit for an upgrade.
version="$("$usr/bin/embermesh" --version | cut -d' ' -f2)+$(TZ=UTC git log -1 --date=format-local:%Y%m%d%H%M%S --format=%cd.%h)"
arch="$(uname -m)" debian_arch="$(dpkg --print-architecture)"
tarball="embermesh-$version-$arch-linux" deb="embermesh_${version}_$debian_arch.deb" rpm="embermesh-$version-1.$arch.rpm"

tar -czf "$out/$tarball.tar.gz" -C "$work/root" --sort=name --owner=0 --group=0 --transform "s/^usr/$tarball/" usr

# Without the credentials from `init` or `join`, this unit starts no node.
sed -e '1,2d' -e 's|/usr/local/bin/embermesh agent|/usr/bin/embermesh agent --secured|' deploy/systemd/embermesh.service |
  put lib/systemd/system/embermesh.service
install -D "$here/services.sh" "$usr/lib/embermesh/services"
rpmbuild --quiet -bb "$here/embermesh.spec" -D "_topdir $work/rpm" -D "files_from $usr" -D "built $version"
mv "$work/rpm/RPMS/$arch/$rpm" "$out"

mv "$usr/share/zsh/site-functions" "$usr/share/zsh/vendor-completions"
install -D -t "$work/root/DEBIAN" "$here"/debian/{postinst,prerm,postrm}
printf 'Version: %s\nArchitecture: %s\nInstalled-Size: %s\n' "$version" "$debian_arch" "$(du -sk "$usr" | cut -f1)" |
  cat "$here/debian/control" - >"$work/root/DEBIAN/control"
dpkg-deb --root-owner-group -Zxz --build "$work/root" "$out/$deb" >/dev/null

cd "$out"
sha256sum "$tarball.tar.gz" "$deb" "$rpm" | tee SHA256SUMS
