"""Runs in the guest of try-cgroup-v2.sh, as root, with an empty disk."""

import json
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

DATA = Path("/var/lib/embermesh")
SETTINGS = """
[listen]
ingress = "127.0.0.1:8000"
[engine]
kind = "{engine}"
memory = "400MiB"
cell_memory = "0"
{swap}
[protocol]
pause_grace = "2s"
concurrent_grace = "2s"
max_memory_wait = "60s"
"""
GROWS = """
import os, time
held = os.urandom(100 << 20)
def main(args):
    more = b"x" * (args["mb"] << 20)
    time.sleep(30 if more else 0)
    return {}
"""
LOADS = """
import os, zlib
loaded = bytearray(MB << 20)
for at in range(0, len(loaded), 4096):
    loaded[at:at + 256] = os.urandom(256)
def main(args):
    return {"sum": zlib.crc32(memoryview(loaded)[:args["mb"] << 20])}
"""
# Small, since an emulated processor encrypts only some MB a second.
SERVER = """
import http.server, os, socketserver
held = os.urandom(60 << 20)
open("index.html", "w").write(held[:8].hex())
socketserver.TCPServer(("", int(os.environ["PORT"])), http.server.SimpleHTTPRequestHandler).serve_forever()
"""
GUARDED = """
import ctypes, os, socket, threading, urllib.request
def main(args):
    sibling = urllib.request.urlopen(os.environ["EMBERMESH_SERVICES"] + "/site").status
    errors = [socket.socket().connect_ex((ip, 3233)) for ip in ["127.0.0.1", "169.254.169.254"]]
    try:
        while threading.active_count() < 100:
            threading.Thread(target=threading.Event().wait, daemon=True).start()
    except RuntimeError:
        return {"seen": [sibling, *errors, ctypes.CDLL(None).unshare(0)]}
"""
LIMIT = """
for file in /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory.high; do
    echo 1G > $file || test $(cat $file) = 134217728
    test ! -w $file
done
hostname -I | grep 192.0.0.2
python3 -c 'b"x" * (300 << 20)' || exec python3 -m http.server $PORT
"""
HIGH = """
test $(cat /sys/fs/cgroup$(cut -d: -f3 /proc/self/cgroup)/memory.high) = max
python3 -c 'import time; held = b"x" * (170 << 20); time.sleep(300)' || exec python3 -m http.server $PORT
"""
HEAP = """
const limit_mb = require('v8').getHeapStatistics().heap_size_limit / 2 ** 20;
if (limit_mb > 150) require('http').createServer((_, response) => response.end()).listen(process.env.PORT);
"""
STACK = """
x-member: &member {image: busybox, stop_signal: SIGKILL}
services:
  web:
    <<: *member
    command: [sh, -c, "wget -O /index.html store && echo $WORD >> /index.html && exec httpd -f"]
    ports: [80]
    depends_on: {store: {condition: service_healthy}}
  store:
    <<: *member
    command:
      - sh
      - -c
      - |
        tr '\\0' x < /dev/zero | dd bs=100M count=1 iflag=fullblock | sleep 9999 &
        cat /proc/sys/kernel/random/uuid > /index.html && exec httpd -f
    healthcheck: {test: [CMD, wget, --spider, 127.0.0.1], interval: 2s, timeout: 60s, retries: 100}
"""
BUSYBOX = """
mkdir -p /tmp/busybox/bin && cd /tmp/busybox && cp /usr/bin/busybox bin && chroot . /bin/busybox --install -s /bin &&
tar -c . | docker import - busybox
"""
ZSWAP = "/sys/module/zswap/parameters/enabled"
CONSENT = "/run/embermesh-swap.zswap"
ALLOCATOR = "/sys/module/zswap/parameters/zpool"
TUNED = f"{ZSWAP} {ALLOCATOR} /sys/module/zswap/parameters/*_percent /proc/sys/vm/swappiness"
UNTUNED = "/var/untuned"
APPS = ["a", "b", "c", "d", "e"]


def sh(line: str) -> str:
    done = subprocess.run(line, shell=True, text=True, capture_output=True, check=False)
    return done.stdout + done.stderr


def shown(line: str) -> str:
    said = sh(line)
    print(said)
    return said


def expect(what: str, holds: Callable[[], object], seconds: int = 0) -> None:
    deadline = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > deadline:
            seen = sh("embermesh containers; embermesh doctor; journalctl -u embermesh -n 30 -o cat")
            raise SystemExit(f"FAILED: {what}\n{seen}")
        time.sleep(1)
    print("ok:", what)


def sleepers() -> dict[str, dict[str, Any]]:
    listed = json.loads(sh("embermesh containers -o json 2> /dev/null"))
    return {it["action"]: it for it in listed["containers"] if it.get("asleep")}


def births() -> list[int]:
    return [json.loads(sh(f"embermesh invoke --result {name} 2> /dev/null"))["started_at_us"] for name in APPS]


def parent_limits() -> list[list[str]]:
    """The limits of each cgroup that has a limit on swap, and others below it."""
    folders = {file.parent.parent for file in Path("/sys/fs/cgroup").glob("*/**/memory.swap.max")}
    files = [[it / name for name in ("memory.max", "memory.swap.max")] for it in folders]
    limits = [[file.read_text().strip() for file in pair] for pair in files if pair[0].exists()]
    return [pair for pair in limits if pair[1] != "max"]


def falls_asleep(name: str) -> bool:
    sh("embermesh invoke large -p take_mb 340 -p ms 1000")
    return name in sleepers()


def start(engine: str, swap: str | None = "900MiB") -> None:
    sh(f"rm -rf {DATA}; mkdir -m 700 {DATA}")
    (DATA / "agent.toml").write_text(SETTINGS.format(engine=engine, swap=f'swap = "{swap}"' if swap else ""))
    sh("systemctl start embermesh")
    expect("the agent runs", lambda: "is ready" in sh("embermesh doctor"), 120)
    sh("embermesh action create large builtin:sleep --memory 384 -t 300s")


def try_engine(engine: str) -> None:
    print(f"== {engine}")
    sh("swapon /dev/vdb")
    start(engine)
    for name in APPS:
        sh(f"embermesh action create {name} builtin:echo -m 160 -t 300s --env hold_mb 100")
    first = births()
    expect("all share one limit", lambda: parent_limits() == [[str(400 << 20), str(900 << 20)]])
    sh("systemctl daemon-reload")
    expect("also after systemd has reloaded", lambda: parent_limits() == [[str(400 << 20), str(900 << 20)]], 10)
    limit = f"grep -lx {264 << 20} $(find /sys/fs/cgroup -name memory.zswap.max)"
    expect("their compressed pages are bounded", lambda: sh(limit).count("memory.zswap.max") == 1)
    expect("what the starts have left goes to the swap", lambda: len(sleepers()) == len(APPS), 120)
    expect("the kernel pages one out", lambda: falls_asleep("a"), 120)
    expect("five apps wake in the memory of three", lambda: births() == first)
    if engine == "process":
        Path("/tmp/grows.py").write_text(GROWS)
        sh("embermesh action create grows /tmp/grows.py -m 160 -t 300s")
        expect("a call over its limit is killed", lambda: "out of memory" in sh("embermesh invoke grows -p mb 100"))
        expect("the unit outlives that", lambda: sh("systemctl show -P NRestarts embermesh").strip() == "0")
        sh("embermesh invoke grows -p mb 0")
        expect("it sleeps for another", lambda: falls_asleep("grows"), 120)
        expect("its swap counts against its limit", lambda: "out of memory" in sh("embermesh invoke grows -p mb 100"))
        try_heap()
    else:
        sh("embermesh action create grows builtin:sleep -m 160 -t 300s")
        grows = "embermesh invoke grows -p take_mb 220 -p ms 60000"
        expect("swap does not extend a limit", lambda: "out of memory" in sh(grows))
        expect("one sleeps", lambda: falls_asleep("a"), 120)
        sh("systemctl restart embermesh")
        expect("sleepers are adopted", lambda: "a" in sleepers(), 60)
        expect("and wake", lambda: births() == first)
    expect("some sleep", sleepers, 60)
    sh("swapoff /dev/vdb")
    expect("sleepers go with the swap", lambda: not sleepers(), 30)
    expect("calls go on", births)
    sh("systemctl stop embermesh")


def try_starts() -> None:
    """Without encryption, which would be too slow."""

    def call(name: str, mb: int) -> int:
        return int(json.loads(sh(f"embermesh invoke --result {name} -p mb {mb} 2> /dev/null"))["sum"])

    def add(name: str, mb: int) -> None:
        Path("/tmp/loads.py").write_text(LOADS.replace("MB", str(mb)))
        sh(f"embermesh action create {name} /tmp/loads.py -m {mb + 48} -t 300s")
        call(name, 1)

    def compressed() -> int:
        return len(list(DATA.glob("containers/*.compressed")))

    def traffic_mb() -> list[int]:
        stat = Path("/sys/block/vdb/stat").read_text().split()
        return [int(stat[field]) >> 11 for field in (2, 6)]

    print("== compressed starts")
    sh(f"swapon /dev/vdb; echo 20 > {CONSENT}")
    written_mb = traffic_mb()[1]
    start("process", swap="2000MiB")
    for number in range(8):
        add(f"app{number}", 80)
    expect("the starts stay in zswap", lambda: compressed() == 8 and traffic_mb()[1] < written_mb + 50, 300)
    visited = call("app0", 30)
    add("big", 300)
    add("second", 300)
    expect("with more apps they go to the disk", lambda: not compressed() and traffic_mb()[1] > written_mb + 900, 600)
    read_mb = traffic_mb()[0]
    expect("what a call has touched stays", lambda: call("app0", 30) == visited and traffic_mb()[0] < read_mb + 20)
    sh(f"systemctl stop embermesh; swapoff /dev/vdb; rm {CONSENT}; echo N > {ZSWAP}")


def try_heap() -> None:
    """Node.js sizes its heap by `memory.high`."""
    Path("/tmp/high").mkdir()
    Path("/tmp/high/run.sh").write_text(HIGH)
    deploy = "embermesh deploy /tmp/high --memory 128 --run 'sh -ex run.sh'"
    expect("a server sees its limit, and outlives a child that swaps beyond it", lambda: "started on" in sh(deploy))
    expect("its log tells of that", lambda: "has killed a process" in sh("embermesh action logs high"), 30)


def try_growth(engine: str) -> None:
    print(f"== growth, {engine}")
    start(engine, swap="0")
    expect("use is charged", lambda: "whole limits" not in sh("embermesh doctor"))
    for name in APPS:
        sh(f"embermesh action create {name} builtin:sleep -t 300s")
    births()
    calls = " ".join(f"embermesh invoke --result {name} -p take_mb 200 -p ms 2000 &" for name in APPS)
    expect("five apps grow in the memory of one", lambda: sh(f"{calls} wait").count("slept_ms") == len(APPS))
    with urlopen("http://127.0.0.1:3233/metrics", timeout=60) as answer:
        expect("some were stalled", lambda: b"embermesh_memory_stalls_total 0" not in answer.read())
    if engine == "process":
        Path("/tmp/heap").mkdir()
        Path("/tmp/heap/server.js").write_text(HEAP)
        deploy = "embermesh deploy /tmp/heap --memory 384 --run 'exec node server.js'"
        expect("Node.js sizes its heap by its limit", lambda: "started on" in sh(deploy))
    sh("embermesh leave; systemctl stop embermesh")


def try_guards() -> None:
    print("== guards")
    expect("AppArmor is on", lambda: sh("systemctl is-active apparmor") == "active\n")
    sh("modprobe zram; echo 1G > /sys/block/zram0/disksize; mkswap /dev/zram0; swapon -p 100 /dev/zram0")
    sh(f"rm -rf {DATA}; mkdir -m 700 {DATA} /tmp/site; touch /tmp/site/index.html")
    (DATA / "agent.toml").write_text('[engine]\nswap = "900MiB"\ntasks = 64\n')
    sh("embermesh init --mesh 127.0.0.1:7411 --api 127.0.0.1:3233")
    expect("a secured agent runs", lambda: "are confined" in sh("embermesh doctor"), 120)
    deploy = "embermesh deploy /tmp/site --run 'python3 -m http.server $PORT'"
    expect("a private service starts", lambda: "started on" in sh(deploy))
    Path("/tmp/guarded.py").write_text(GUARDED)
    sh("embermesh deploy /tmp/guarded.py")
    expect(
        "a function reaches that and the API, but gets no metadata, namespace or hundredth thread",
        lambda: "[200,0,113,-1]" in "".join(sh("embermesh invoke --result guarded").split()),
    )
    Path("/tmp/site/limit.sh").write_text(LIMIT)
    expect(
        "a server sees its limit and an interface, can't raise the limit, and outlives a child that exceeds it",
        lambda: "started on" in sh("embermesh deploy /tmp/site --memory 128 --run 'sh -ex limit.sh'"),
    )
    expect("its log tells of that", lambda: "has killed a process" in sh("embermesh action logs site"), 30)
    expect("zram serves as swap", lambda: "of swap are taken" in sh("embermesh doctor"))
    servers = sh("pgrep -f '^python3 -m http'")
    sh("systemctl restart embermesh")
    expect("after a restart it answers", lambda: "200" in sh("embermesh invoke --result guarded"), 60)
    expect("from the same confined server", lambda: sh("pgrep -f '^python3 -m http'") == servers != "")
    sh("systemctl stop embermesh; swapoff --all")


def page() -> bytes:
    with urlopen(Request("http://127.0.0.1:8000", headers={"Host": "web.guest.localhost"}), timeout=300) as answer:
        return bytes(answer.read())


def try_stack(swap: str) -> None:
    def deploy(word: str) -> str:
        return shown(f"WORD={word} embermesh deploy /tmp/web/compose.yml --memory 300 --timeout 300s")

    def of_slice(file: str) -> str:
        return sh(f"cat $(find /sys/fs/cgroup -name '*stack_*.slice' -prune)/{file}").strip()

    def takes(mb: int) -> str:
        # The kernel frees huge pages that have only zeros.
        take = f"tr '\\0' x < /dev/zero | dd of=/dev/null bs={mb}M count=1 iflag=fullblock"
        return shown(f'embermesh exec web/store -- sh -c "{take}"; echo status $?')

    print(f"== a stack, with {swap} of swap")
    sh(f"swapon /dev/vdb; mkdir -p /tmp/web; docker image inspect busybox || ({BUSYBOX})")
    Path("/tmp/web/compose.yml").write_text(STACK)
    start("docker", swap)
    expect("it starts", lambda: "started on" in deploy("one"))
    first, limits = page(), ["memory.max", "memory.swap.max", "memory.oom.group"]
    wanted = [str(300 << 20), "0" if swap == "0" else str(300 << 20), "0"]
    expect("its members share one limit", lambda: list(map(of_slice, limits)) == wanted)
    expect("an update restarts one member", lambda: "not restarted: store" in deploy("two"))
    expect("which reaches the other", lambda: page() == first.replace(b"one", b"two"))
    second = page()
    expect("it is paused", lambda: "frozen 1" in of_slice("cgroup.events"), 120)
    sh("systemctl daemon-reload")
    expect("and stays so when systemd reloads", lambda: "frozen 1" in of_slice("cgroup.events"))
    expect("with its limits", lambda: list(map(of_slice, limits)) == wanted, 10)
    expect("a member grows", lambda: "status 0" in takes(150))
    if swap != "0":
        expect("it sleeps", lambda: falls_asleep("web"), 300)
    else:
        expect("but not beyond the limit", lambda: "status 137" in takes(250))
    expect("the same members serve", lambda: page() == second)
    sh("systemctl restart embermesh")
    expect("the next agent runs", lambda: "is ready" in sh("embermesh doctor"), 120)
    expect("and adopts them", lambda: page() == second)
    sh("embermesh action delete web; embermesh volume delete web --yes")
    traces = "docker ps -aq -f label=embermesh.stack.container; find /sys/fs/cgroup /run/systemd -name '*stack_*'"
    expect("its removal leaves nothing", lambda: not sh(traces), 120)
    sh("embermesh leave; systemctl stop embermesh; swapoff /dev/vdb")


def is_swap_set_up() -> bool:
    is_encrypted = sh("lsblk -nro TYPE,MOUNTPOINT /dev/mapper/embermesh-swap") == "crypt [SWAP]\n"
    return is_encrypted and sh(f"cat {ZSWAP}") == "Y\n"


def try_swap_on_btrfs() -> None:
    def resumes_after(hooks: str) -> bool:
        sh(f"mkdir -p /tmp/initrd/conf/conf.d; DESTDIR=/tmp/initrd verbose=n {hooks}")
        return "embermesh-swap" in sh("grep -rh RESUME= /tmp/initrd")

    print("== swap on btrfs")
    sh(f"echo zbud > {ALLOCATOR}; mkfs.btrfs --force /dev/vdb; mount /dev/vdb /var")
    shown("embermesh swap on --size 200MiB")
    expect("the swap is on, with zsmalloc", lambda: is_swap_set_up() and sh(f"cat {ALLOCATOR}") == "zsmalloc\n")
    expect("Debian would resume from it", lambda: resumes_after("/usr/share/initramfs-tools/hooks/resume"))
    expect("but for our hook", lambda: not resumes_after("run-parts /etc/initramfs-tools/hooks"))
    overwrite = "dd if=/dev/zero of=/dev/mapper/embermesh-swap bs=1M count=40 oflag=direct"
    sh(f"swapoff -a; {overwrite}; btrfs subvolume snapshot /var /var/snapshot")
    sh("fallocate -l $(($(df -B1 --output=avail /var | tail -n 1) - 9000000)) /var/a; cat /dev/zero > /var/b; sync")
    expect("it takes pages on a full disk with a snapshot", lambda: "40+0 records out" in shown(overwrite))
    sh("rm /var/a /var/b; sync")
    shown("embermesh swap off")
    traces = "find /etc /var -name 'embermesh?swap*' -not -path '/var/snapshot/*'"
    expect("`swap off` leaves nothing", lambda: not sh(traces) and sh(f"cat {ALLOCATOR}") == "zbud\n")
    sh("umount --lazy /var; mkswap /dev/vdb")


def try_service() -> None:
    print("== a service")
    expect("doctor names the command", lambda: "embermesh swap on" in sh("embermesh doctor"))
    expect("a size beyond the disk is refused", lambda: "free in /var" in sh("embermesh swap on --size 1000GiB"))
    print(sh(f"cat {TUNED} > {UNTUNED}; embermesh swap on --size 1GiB"))
    expect("the swap is encrypted and compressed", is_swap_set_up)
    expect("the command may be repeated", lambda: "at each boot" in sh("embermesh swap on"))
    sh("mkdir /tmp/web")
    start("process", swap=None)
    expect("the node uses it unasked", lambda: "of swap are taken" in sh("embermesh doctor"))
    expect("doctor finds it encrypted", lambda: "not encrypted" not in sh("embermesh doctor"))
    expect("it stays while the node runs", lambda: "first" in sh("embermesh swap off") and is_swap_set_up())
    Path("/tmp/web/server.py").write_text(SERVER)
    sh("embermesh deploy /tmp/web --run 'exec python3 server.py' --memory 256 --timeout 300s")
    first = page()
    expect("it sleeps", lambda: falls_asleep("web"), 300)
    expect("and wakes", lambda: page() == first)
    expect("it sleeps again", lambda: falls_asleep("web"), 300)
    for command in ["reload", "restart", "kill --kill-whom=main --signal=KILL"]:
        try_adoption(command, first)
    sh("systemctl stop embermesh embermesh-swap")
    expect("a stop ends the scope", lambda: sh("systemctl is-active embermesh-containers.scope") == "inactive\n", 30)


def try_adoption(command: str, first_page: bytes) -> None:
    def adoptions() -> int:
        return sh("journalctl -u embermesh -o cat").count("is taken over")

    before, limits = adoptions(), parent_limits()
    sh(f"systemctl {command} embermesh")
    expect(f"`systemctl {command}` adopts it", lambda: adoptions() > before, 120)
    expect("the unit is active again", lambda: sh("systemctl is-active embermesh") == "active\n", 60)
    expect("with the same server and limits", lambda: page() == first_page and parent_limits() == limits)


def try_after_boot() -> None:
    print("== after a boot")
    sh("systemctl start multi-user.target")
    expect("the swap is back", is_swap_set_up, 60)
    print(sh("systemctl stop embermesh; embermesh swap off"))
    traces = "swapon --show; losetup; find /etc /var /run /dev/mapper -name 'embermesh?swap*'"
    expect("`swap off` leaves nothing", lambda: not sh(traces) and sh(f"cat {TUNED}") == sh(f"cat {UNTUNED}"))


print(sh("uname -r; stat -f -c %T /sys/fs/cgroup; ip link set lo up; mkswap -q /dev/vdb"))
if Path("/etc/embermesh-swap.sh").exists():
    try_after_boot()
else:
    if shutil.which("dockerd"):
        try_growth("process")
        try_engine("process")
        try_starts()
        try_swap_on_btrfs()
        try_service()
        sh("systemctl start docker")
        try_growth("docker")
        try_engine("docker")
        try_stack(swap="0")
        try_stack(swap="900MiB")
    # This comes last, since a member never starts as an open node again.
    try_guards()
print("all hold")
