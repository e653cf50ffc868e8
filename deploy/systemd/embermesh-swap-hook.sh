#!/bin/sh
# A hook of initramfs-tools. `embermesh swap on` installs it, and `embermesh swap off` removes it.
# The hook `resume` chooses the largest swap. Ours does not exist when the host boots, so each boot would wait for it in vain.
[ "${1:-}" != prereqs ] || exit 0
choice=$DESTDIR/conf/conf.d/zz-resume-auto
if grep -qs embermesh-swap "$choice"; then rm "$choice"; fi
