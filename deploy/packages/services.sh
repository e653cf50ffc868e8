#!/bin/sh
# What the .deb and the .rpm do to the nodes of their host. No step touches a data folder.
[ -d /run/systemd/system ] || exit 0

runs_packaged() { systemctl show --property ExecStart "$1" | grep -q 'path=/usr/bin/embermesh '; }

# At SIGUSR2 an agent starts the new program in its process, and keeps its containers.
restart() {
  pid=$(systemctl show --property MainPID --value "$1")
  [ "${pid:-0}" != 0 ] || return 0
  kill -USR2 "$pid"
  for _ in $(seq 900); do
    state=$(systemctl show --property ActiveState --value "$1")
    [ "$state" != failed ] || return 1
    [ "$state" = active ] && [ "$(readlink "/proc/$(systemctl show --property MainPID --value "$1")/exe")" = /usr/bin/embermesh ] && return
    sleep 0.1
  done
  return 1
}

systemctl daemon-reload
for unit in $(systemctl list-unit-files --no-legend 'embermesh*.service' | cut -d' ' -f1); do
  if [ "$1" = removing ]; then
    runs_packaged "$unit" || continue
    systemctl disable --quiet --now "$unit"
    # It is still there if containers wait for an agent that has failed.
    systemctl stop "${unit%.service}-containers.scope" 2>/dev/null
  elif runs_packaged "$unit"; then
    restart "$unit" || echo "$unit did not start again: see journalctl -u $unit" >&2
  else
    echo "$unit runs another program. To use this one, stop it, remove that program, and repeat its init or join." >&2
  fi
done
exit 0
