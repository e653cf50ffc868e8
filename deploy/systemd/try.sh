#!/usr/bin/env bash
# Tests the unit with a real systemd and Docker, on an isolated host.
#   deploy/systemd/try.sh [BINARY]      (as root; default: target/release/embermesh)
here="$(cd "$(dirname "$0")" && pwd)"
. "$here/../own-host.sh"

property() { at systemctl show --property "$1" --value embermesh; }
started_again() { [ "$(property NRestarts)" -gt "$restarts" ] && [ "$(property ActiveState)" = active ]; }
is_held_up() { [ "$(property SubState)" = start-pre ]; }
visit_quietly() { visit &>/dev/null; }

own_host "$(realpath "${1:-$here/../../target/release/embermesh}")"
at ip link set lo up
at systemctl enable --quiet --now docker
at embermesh init --node-id n1 --engine docker --memory 1GiB --ingress 127.0.0.1:8080 >/dev/null || failed 'init'
at systemd-analyze verify /etc/systemd/system/embermesh.service || failed 'systemd-analyze verify'
passed 'systemd-analyze verify finds nothing'
ready || failed 'started, and not ready'
passed "it is ready once \`init\` returns: $(property StatusText)"
create_hello
first="$(born)"
[ -n "$first" ] || failed 'no answer from an action'

at embermesh join 127.0.0.1 "$(at embermesh token create --quiet)" --node-id n2 --data-dir '/var/lib/node 100%' \
  --mesh 127.0.0.1:7412 --api 127.0.0.1:3234 --memory 128MiB >/dev/null || failed 'join'
soon 20 'a second node joins, as a service of its own' mesh_of_two
at systemctl stop embermesh embermesh-embermesh-n2
at systemctl start multi-user.target
soon 20 'the target of a boot starts both' mesh_of_two
at systemctl disable --quiet --now embermesh-embermesh-n2

at systemctl restart embermesh
expect 'a restart keeps the warm container' "$(born)" "$first"

restarts="$(property NRestarts)"
at systemctl kill --kill-whom=main --signal=KILL embermesh
soon 10 'an agent that is killed is started again' started_again
soon 10 'and is ready' ready
expect 'with its container' "$(born)" "$first"

expect "Docker's keeper lies outside of the unit" "$(at systemctl status embermesh-containers.scope | grep --count __keep)" 1

pid="$(property MainPID)"
at systemctl restart docker
soon 20 'a restart of Docker (live-restore) leaves it ready' ready
expect 'the same agent' "$(property MainPID)" "$pid"
expect 'and the same container' "$(born)" "$first"

restarts="$(property NRestarts)"
at systemctl kill --kill-whom=main --signal=STOP embermesh
soon 60 "an agent that hangs is started again after $(property WatchdogUSec)" started_again
soon 10 'and is ready' ready
expect 'with its container' "$(born)" "$first"

at systemctl stop embermesh
expect 'a stop is clean' "$(property Result) $(property ExecMainStatus)" 'success 0'
expect 'and leaves the container for the next start' "$(at docker ps --quiet | wc -l)" 1

# Apply the unprivileged settings that the unit's last comment recommends.
mkdir "$host/etc/systemd/system/embermesh.service.d"
printf '[Service]\nUser=embermesh\nGroup=docker\nNoNewPrivileges=yes\nProtectSystem=strict\nProtectHome=yes\n' \
  >"$host/etc/systemd/system/embermesh.service.d/unprivileged.conf"
at systemctl daemon-reload
at systemctl start embermesh || failed 'it does not start as a user of the group docker'
[ -n "$(born)" ] || failed 'no answer from an action of an agent without privileges'
at systemctl stop embermesh
expect 'so it is without privileges, with docker alone' "$(property Result) $(property ExecMainStatus)" 'success 0'
at systemctl revert embermesh 2>/dev/null

sed -i 's/"docker"/"process"/' "$host/var/lib/embermesh/agent.toml"
at systemctl start embermesh
[ -n "$(born)" ] || failed 'no answer from an action of the process engine'
embermesh forget n2 >/dev/null
deploy_site
server="$(visit)"
at systemctl reload embermesh
soon 10 'a reload ends' ready
expect 'and keeps a service' "$(visit)" "$server"
at systemctl restart --no-block embermesh
expect 'visitors wait through a restart, for the same server' "$(for _ in $(seq 100); do visit && echo || echo failed; done | uniq)" "$server"
at systemctl kill --kill-whom=main --signal=KILL embermesh
expect 'a visitor waits through a crash, for the same server' "$(visit)" "$server"
sed -i 's/127.0.0.1:8080/0.0.0.0:8080/' "$host/var/lib/embermesh/agent.toml"
at systemctl restart embermesh
expect 'a held port gives way to another address' "$(at ss -Hlnt 'sport = :8080' | awk '{ print $4 }')" 0.0.0.0:8080
# Containers' network rules name that address, so the server is replaced.
visit >/dev/null
soon 1 'which ends the server in good order' has_saved

at systemctl stop embermesh-containers.scope
soon 20 'an agent whose scope is stopped makes another' visit_quietly
soon 1 'its server has ended in good order' has_saved
server="$(visit)"

at systemctl set-property --runtime embermesh MemoryMax=2G
at systemctl restart embermesh
[ "$(visit)" != "$server" ] || failed 'a service stays outside of a limit on the unit'
soon 10 'with a limit on the unit, containers leave the scope' has_no_scope
at systemctl set-property --runtime embermesh MemoryMax=infinity
at systemctl restart embermesh
visit >/dev/null
has_saved

mkdir "$host/etc/systemd/system/embermesh.service.d"
printf '[Service]\nExecStartPre=sleep 60\n' >"$host/etc/systemd/system/embermesh.service.d/slow.conf"
at systemctl daemon-reload
at systemctl kill --kill-whom=main --signal=KILL embermesh
soon 10 'the next agent is held up' is_held_up
at systemctl stop embermesh
soon 20 'a stop between two agents ends their services in good order' has_saved
soon 20 'and their scope' has_no_scope
at systemctl revert embermesh 2>/dev/null
at systemctl start embermesh
visit >/dev/null

at systemctl stop embermesh
soon 1 'a stop ends a service in good order' has_saved
expect 'closes the ports' "$(at ss -Hlnt 'sport = :8080 or sport = :3233')" ''
soon 10 'and ends the scope' has_no_scope
expect 'so it is with the process engine' "$(property Result) $(property ExecMainStatus)" 'success 0'
# The one remaining process is the idle Docker container.
expect 'whose containers end' "$(at pgrep --count embermesh || true)" 1

sed -i 's/n1/N 1/' "$host/var/lib/embermesh/agent.toml"
at systemctl start embermesh 2>/dev/null && failed 'it starts with a wrong configuration'
expect 'a wrong configuration is not tried again' "$(property ActiveState) $(property ExecMainStatus)" 'failed 2'
