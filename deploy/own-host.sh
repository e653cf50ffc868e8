# Gives the try.sh scripts a temporary, isolated host in namespaces. Debian's systemd runs there as PID 1, by default with
# this host's /usr and Docker's units. The real host's systemd, Docker and network are not touched. Needs root, and Debian's
# packages `systemd`, `docker.io` and `curl`.
set -euo pipefail

# Runs as PID 1 of the namespaces: prepares the root, then executes systemd.
inside() {
  root="$1"
  mount --make-rprivate /
  mount --bind "$root" "$root"
  cd "$root"
  chmod 755 .
  mkdir -p dev etc/docker etc/systemd/system proc root run sys tmp usr var/lib var/log/journal var/tmp old
  if [ ! -d usr/bin ]; then
    ln -s usr/bin usr/sbin usr/lib usr/lib64 .
    ln -s ../run var/run
    mount --rbind /usr usr
    cp -r /etc/passwd /etc/group /etc/ld.so.cache /etc/nsswitch.conf /etc/alternatives etc/
  fi
  # Hide the units that set up a machine, so that only the agent's dependencies start.
  for wants in usr/lib/systemd/system/*.wants; do mount -t tmpfs none "$wants"; done
  mount -t tmpfs none usr/local/bin
  echo "embermesh:x:990:990::/nonexistent:/usr/sbin/nologin" >>etc/passwd
  tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
  mount -t proc proc proc
  mount --bind proc/sys proc/sys
  mount --bind proc/sys/net proc/sys/net
  mount -o remount,bind,ro proc/sys
  mount -t sysfs -o ro sysfs sys
  if [ "$(stat -f -c %T /sys/fs/cgroup)" = cgroup2fs ]; then
    mount -t cgroup2 cgroup sys/fs/cgroup
  else
    mount -t tmpfs none sys/fs/cgroup
    while IFS=: read -r number controllers _; do
      [ "$number" = 0 ] && continue
      mkdir "sys/fs/cgroup/${controllers#name=}"
      mount -t cgroup -o "$controllers" cgroup "sys/fs/cgroup/${controllers#name=}"
    done </proc/self/cgroup
  fi
  mount -t tmpfs none dev
  for device in null zero full random urandom tty; do
    touch "dev/$device"
    mount --bind "/dev/$device" "dev/$device"
  done
  mkdir dev/pts dev/shm
  mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
  ln -s pts/ptmx dev/ptmx
  ln -s /proc/self/fd dev/fd
  mount -t tmpfs -o mode=755 none run
  echo '{"live-restore": true, "storage-driver": "vfs", "bridge": "none", "iptables": false, "ip-forward": false}' \
    >etc/docker/daemon.json

  pivot_root . old
  umount -l /old
  exec env -i container=embermesh PATH=/usr/sbin:/usr/bin setpriv --bounding-set=-sys_time,-sys_module \
    /usr/lib/systemd/systemd --system --unit=basic.target --log-target=journal </dev/null >/dev/null 2>&1
}

groups() { find /sys/fs/cgroup -maxdepth 2 -type d -name "embermesh-try-$$"; }

clean_up() {
  set +e
  [ -n "${unshared:-}" ] && { kill -KILL "$unshared"; wait "$unshared"; } 2>/dev/null
  for _ in $(seq 50); do
    # With cgroups v1, a paused container dies only once it is thawed.
    groups | while read -r group; do find "$group" -name freezer.state -exec sh -c 'echo THAWED >"$0"' {} \; 2>/dev/null; done
    groups | while read -r group; do find "$group" -depth -type d -exec rmdir {} \; 2>/dev/null; done
    [ -z "$(groups)" ] && break
    sleep 0.1
  done
  rm -rf --one-file-system "$root"
}

# Runs a command in the namespaces.
at() { nsenter --target "$init" --all env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root "$@"; }
embermesh() { at embermesh "$@"; }

passed() { printf '%s  %s\n' "$(date +%T.%1N)" "$1"; }
failed() {
  printf 'FAILED: %s\n' "$1" >&2
  at journalctl --no-pager --lines 60 >&2
  exit 1
}
# soon SECONDS WHAT COMMAND...
soon() {
  local deadline=$((SECONDS + $1)) what="$2"
  shift 2
  until "$@"; do
    [ $SECONDS -lt $deadline ] || failed "not in time: $what"
    sleep 0.1
  done
  passed "$what"
}
expect() { [ "$2" = "$3" ] && passed "$1" || failed "$1: '$2', not '$3'"; }
says_yes() { [ "$(at curl --silent --insecure --output /dev/null --write-out '%{http_code}' "$api/$1")" = 200 ]; }
ready() { says_yes readyz; }
mesh_of_two() { [ "$(embermesh members | grep --count ' live ')" = 2 ]; }
# Creates an action whose result identifies its container.
create_hello() { embermesh action create hello builtin:echo --memory 128 >/dev/null; }
# Prints the start time of the action's process, which identifies the container.
born() {
  embermesh invoke hello --output json | grep --only-matching '"started_at_us": *[0-9]*' | head -1
}

# Deploys a service that answers with a random name of its process, and saves a file in its volume when it is stopped.
deploy_site() {
  mkdir -p "$host/site"
  cat >"$host/site/server.py" <<'PYTHON'
import http.server, os, signal, socketserver
os.chdir(os.environ["TMPDIR"])
open("index.html", "w").write(os.urandom(8).hex())
signal.signal(signal.SIGTERM, lambda *_: (open(os.environ["EMBERMESH_VOLUME"] + "/saved", "w"), os._exit(0)))
socketserver.TCPServer(("", int(os.environ["PORT"])), http.server.SimpleHTTPRequestHandler).serve_forever()
PYTHON
  embermesh deploy /site --public --volume --memory 128 --run 'exec python3 server.py' >/dev/null || failed 'a service is deployed'
}
# The node needs --ingress 127.0.0.1:8080. A clean Debian has no curl, so this is the real host's.
visit() { nsenter --target "$init" --net curl --noproxy '*' --silent --show-error --fail --max-time 60 --header 'Host: site.guest.localhost' 127.0.0.1:8080; }
has_saved() { [ -n "$(at find /var/lib/embermesh -name saved -print -delete)" ]; }
has_no_scope() { ! at systemctl is-active --quiet embermesh-containers.scope; }

# own_host BINARY: boots the isolated host, with BINARY as /usr/local/bin/embermesh.
own_host() {
  new_root
  boot
  install -m 755 "$1" "$host/usr/local/bin/embermesh"
}

# Makes the empty folder $root. A system may be installed there before `boot`.
new_root() {
  [ "$(id -u)" = 0 ] || { echo 'namespaces and control groups need root' >&2; exit 1; }
  root="$(mktemp -d)"
  trap clean_up EXIT
}

boot() {
  (
    # Enter a new cgroup in each hierarchy. The inner systemd sees only these groups.
    hierarchies=(/sys/fs/cgroup)
    [ -e /sys/fs/cgroup/cgroup.procs ] || hierarchies=(/sys/fs/cgroup/*/)
    for hierarchy in "${hierarchies[@]%/}"; do
      group="$hierarchy/embermesh-try-$$"
      [ -L "$hierarchy" ] || mkdir "$group"
      for file in cpuset.cpus cpuset.mems; do
        # A cgroup v1 cpuset accepts no process until these files are set.
        [ -e "$hierarchy/cgroup.clone_children" ] && [ -e "$group/$file" ] && cat "$hierarchy/$file" >"$group/$file"
      done
      echo "$BASHPID" >"$group/cgroup.procs"
    done
    exec unshare --mount --pid --net --uts --ipc --cgroup --fork --kill-child \
      bash "${BASH_SOURCE[0]}" --inside "$root"
  ) &
  unshared=$!
  for _ in $(seq 100); do
    init="$(cat "/proc/$unshared/task/$unshared/children" 2>/dev/null | tr -d ' ')"
    # systemd reports `degraded` if some units can't run in namespaces.
    [ -n "$init" ] && [[ "$(at systemctl is-system-running 2>/dev/null)" =~ running|degraded ]] && break
    sleep 0.1
  done
  passed "$(at systemctl --version | head -1) runs as PID 1"
  host="/proc/$init/root"
  at systemctl start systemd-journald
}

api=http://127.0.0.1:3233
[ "${1:-}" != --inside ] || inside "$2"
