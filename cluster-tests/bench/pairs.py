#!/usr/bin/env python3
"""Measures pairs of Django and PostgreSQL in a quarter of their memory: always on with swap, against a secured mesh.

The host, its disk and the visits are those of fleet.py, and so are the needs, with Debian's postgresql. Each app is
Django's admin with two workers, which keep their connections. The first run fills FOLDER, with modules from PyPI.
"""

import argparse
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from random import Random

from databases import POSTGRES_BIN
from fleet import COLUMNS, isolate, play, shown, waits
from fleet_arms import API, ARMS, FIRST_APP_PORT, INSTALLED, KINDS, LIMIT_MB, AlwaysOn, App, Arm, Secured, address
from fleet_host import PATH, Figures, Folder, Machine, mount_disk, sh
from tables import print_table

# Django's 85 MB, and what PostgreSQL holds with two connections.
PAIR = KINDS["django"]._replace(size_mb=120)
DATABASE_PORTS = 1000
NOBODY = "setpriv --reuid=nobody --regid=nogroup --clear-groups"
SETTINGS = """
DEBUG, ALLOWED_HOSTS = False, ["*"]
DATABASES["default"] = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
DATABASES["default"]["CONN_MAX_AGE"] = None
"""
SEED = """
from django.test import Client
User.objects.bulk_create(User(username=f"user{n}", email=f"user{n}@example.org") for n in range(2000))
Client().force_login(User.objects.create_superuser("admin"))
Session.objects.update(session_key="fleetvisitor", expire_date="2100-01-01T00:00Z")
"""
INSTALL = f"""
/usr/bin/python3 -m pip install --quiet --target lib 'django==5.2.*' gunicorn 'psycopg[binary]'
export PYTHONPATH=lib PGHOST=$PWD/seed PATH={POSTGRES_BIN}:$PATH
/usr/bin/python3 -m django startproject office .
echo "$SETTINGS" >> office/settings.py
install -d -o nobody seed
{NOBODY} initdb --username postgres --auth trust --locale C.UTF-8 seed > /dev/null
{NOBODY} pg_ctl start --silent --pgdata seed --log /dev/null --options "-h '' -k $PGHOST"
trap '{NOBODY} pg_ctl stop --silent --pgdata seed; chmod -R a+rX .' EXIT
/usr/bin/python3 manage.py migrate -v0
/usr/bin/python3 manage.py shell -v0 -c "$SEED"
"""


def django(files: Path) -> str:
    return (
        f"cd {files}; PYTHONPATH=lib exec /usr/bin/python3 -m gunicorn --workers 2 --bind 127.0.0.1:$PORT office.wsgi"
    )


def postgres(files: Path, data: str) -> str:
    copy = f"[ -d {data} ] || {{ cp -r {files}/seed {data}; chmod 700 {data}; }}; rm -f {data}/postmaster.pid"
    return f'{copy}; exec {POSTGRES_BIN}/postgres -D {data} -k "" -p $PORT'


class OnPairs(AlwaysOn):
    def add(self, app: App) -> None:
        host, files, port = self.machine.hosts[0], self.folder.disk / app.name, str(app.port + DATABASE_PORTS)
        state = self.folder.run / app.name
        state.mkdir()
        shutil.chown(state, "nobody")
        host.start(f"{app.name}-db", f"exec {NOBODY} sh -c '{postgres(files, f'{state}/data')}'", {"PORT": port})
        host.start(app.name, django(files), {"PORT": str(app.port), "PGHOST": "127.0.0.1", "PGPORT": port})

    def counters(self) -> Figures:
        return {"starts": 0}


class MeshPairs(Secured):
    def add(self, app: App) -> None:
        files = INSTALLED / app.name
        database = ["--tcp", "--port=5432", "--volume"]
        self.deploy(f"{app.name}-db", postgres(files, "$EMBERMESH_VOLUME/data"), database)
        self.deploy(app.name, django(files), ["--public", f"--env=PGHOST={app.name}-db.internal"])

    def deploy(self, name: str, command: str, options: list[str]) -> None:
        code = self.folder.run / "code" / name
        code.mkdir(parents=True)
        (code / "serve").write_text(command)
        words = [self.program, "--api", address(API, 0), "deploy", str(code), "--run=exec sh serve", *options]
        env = {"PATH": PATH, "HOME": str(self.folder.run)}
        subprocess.run([*words, f"--memory={LIMIT_MB}"], env=env, capture_output=True, check=True)


def fill(folder: Folder, apps: list[App]) -> None:
    """Each pair has files of its own, as different apps would."""
    pair = folder.top / "pair"
    shutil.rmtree(pair, ignore_errors=True)
    pair.mkdir(parents=True)
    folder.disk.mkdir(exist_ok=True)
    subprocess.run(["sh", "-ec", INSTALL], cwd=pair, env=os.environ | {"SETTINGS": SETTINGS, "SEED": SEED}, check=True)
    sh("fallocate", "--length", "18G", folder.image)
    sh("mkfs.ext4", "-qF", "-m0", "-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=0", folder.image)
    with ExitStack() as stack:
        mount_disk(stack, folder)
        for app in apps:
            sh("cp", "-a", pair, folder.disk / app.name)
        sh("fallocate", "--length", "8G", folder.disk / "swap")
        (folder.disk / "swap").chmod(0o600)
    (folder.top / "disk.done").touch()


def measure(name: str, apps: list[App], memory_mb: int, args: argparse.Namespace) -> Figures:
    random = Random(args.seed)
    with ExitStack() as stack:
        machine = Machine(stack, args.folder, args.folder.logs("pairs", name), 1, memory_mb)
        machine.add_swap(8 * memory_mb, ARMS[name].tuning())
        arm: Arm = MeshPairs(machine, apps, args.program) if name == "secured" else OnPairs(machine, apps)
        arm.set_up()
        machine.throttle()
        play(apps, random, args.warm_up)
        before = machine.counters() | arm.counters()
        answers = play(apps, random, args.seconds)
        after = machine.counters() | arm.counters()
        return waits(answers) | {key: after[key] - before[key] for key in after} | machine.memory_figures()


def main() -> None:
    arms = ["on", "on-eager", "secured"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="a release build of embermesh")
    parser.add_argument("folder", type=lambda path: Folder(Path(path).resolve()), help="for 18 GB, readable by all")
    parser.add_argument("--arms", nargs="+", choices=arms, default=arms, help="as in fleet.py (default: all)")
    parser.add_argument("--times", type=float, default=4, help="that the pairs exceed the memory (default: 4)")
    parser.add_argument("--seconds", type=float, default=150, help="that are measured (default: 150)")
    parser.add_argument("--warm-up", type=float, default=20, help="in seconds (default: 20)")
    parser.add_argument("--seed", type=int, default=1, help="default: 1")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    apps = [App(f"shop{nth}", PAIR, FIRST_APP_PORT + nth, 0) for nth in range(30)]
    if not (args.folder.top / "disk.done").exists():
        fill(args.folder, apps)
    isolate(args)
    memory_mb = round(len(apps) * PAIR.size_mb / args.times)
    rows = []
    for arm in args.arms:
        figures = measure(arm, apps, memory_mb, args)
        print(f"{arm}:", "; ".join(f"{key} {shown(figures, key)}" for key in figures), file=sys.stderr)
        failed = f"{shown(figures, 'failed')} of {shown(figures, 'requests')}"
        rows.append([arm, failed, *(shown(figures, key) for key in COLUMNS)])
    print_table([f"{len(apps)} pairs in {memory_mb:,} MB", "failed", *COLUMNS], rows)


if __name__ == "__main__":
    main()
