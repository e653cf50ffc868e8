#!/bin/sh
# What the .deb and the .rpm do to the nodes of their host. No step touches a data folder.
[ -d /run/systemd/system ] || exit 0

runs_packaged() { systemctl show --property ExecStart "$1" | grep -q 'path=/usr/bin/embermesh '; }

systemctl daemon-reload
for unit in $(systemctl list-unit-files --no-legend 'embermesh*.service' | cut -d' ' -f1); do
  if [ "$1" = removing ]; then
    runs_packaged "$unit" && systemctl disable --quiet --now "$unit"
  elif runs_packaged "$unit"; then
    systemctl try-restart "$unit" || echo "$unit did not start again: see journalctl -u $unit" >&2
  else
    echo "$unit runs another program. To use this one, stop it, remove that program, and repeat its init or join." >&2
  fi
done
exit 0
