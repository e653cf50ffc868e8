#!/usr/bin/env bash
# Installs six real servers for fleet.py, gives each some data, and packs copies of them into FOLDER/disk.img:
#
#   cluster-tests/bench/fleet-apps.sh FOLDER [COPIES]
#
# It makes 5 copies by default, in about 14 GB. The row `8x` uses up to 8, which take 3 GB more.
# Needs root, Debian with python3, git, curl and a Java runtime, and uv and micromamba.
# A step that has been done is skipped: delete its file NAME.done, and disk.done, to repeat it.
#
# Each app gets a script `start`, which runs in the app's folder, listens on $PORT, and writes only to $STATE.
set -euo pipefail
COPIES=${2:-5}
if [[ ${1:--} == -* || ! $COPIES =~ ^[1-9][0-9]*$ ]]; then
    echo "usage: $0 FOLDER [COPIES]" >&2
    exit 2
fi
# A secured mesh runs the apps as another user.
umask 022
mkdir -p "$1"/apps/runtimes
cd "$1"
TOP=$PWD PYTHON=$(PATH=/usr/bin command -v python3)

conda() { [ -d "$TOP/conda/$1" ] || micromamba create -q -y -p "$TOP/conda/$1" -c conda-forge "$1=$2" "${@:3}"; }
modules() { uv pip install -q --python "$PYTHON" --link-mode copy --compile-bytecode --target lib "$@"; }

gitea() {
    conda gitea 1.25 --no-deps
    cp "$TOP/conda/gitea/bin/gitea" .
    mkdir seed
    cat > seed/app.ini <<'E'
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
HTTP_ADDR = 127.0.0.1
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[log]
LEVEL = Warn
[cron.update_checker]
ENABLED = false
E
    echo 'exec ./gitea web -w "$STATE" -c "$STATE/app.ini" --port $PORT' > start
    STATE=$PWD/seed HOME=$PWD/seed PORT=21999 unshare --net bash -e <<'E'
ip link set lo up
./gitea migrate -w "$STATE" -c "$STATE/app.ini"
./gitea admin user create -w "$STATE" -c "$STATE/app.ini" --username team --password only-a-test \
    --email team@example.org --must-change-password=false
sh start & trap "kill $!; wait" EXIT
post() { curl -fsS -o /dev/null --noproxy '*' --retry 60 --retry-delay 1 --retry-connrefused -u team:only-a-test \
    --json "$2" "http://127.0.0.1:$PORT/api/v1/$1"; }
post user/repos '{"name": "site", "auto_init": true, "readme": "Default", "gitignores": "Python"}'
for n in $(seq 20); do
    post repos/team/site/issues "{\"title\": \"Task $n\", \"body\": \"# Steps\n- **one**\n- two\"}"
done
E
    sed -i '/^WORK_PATH\|^HTTP_PORT\|^LOCAL_ROOT_URL/d' seed/app.ini
}

tomcat() {
    apt-get download -qq tomcat10 tomcat10-common tomcat10-examples libtomcat10-java libeclipse-jdt-core-java \
        libtaglibs-standard-impl-java libtaglibs-standard-spec-java
    for package in *.deb; do dpkg -x "$package" debian; done
    mkdir -p seed/{conf,webapps}
    cp -rL debian/usr/share/tomcat10/{bin,lib} .
    cp -L debian/usr/share/java/eclipse-jdt-core.jar lib
    cp -rL debian/usr/share/tomcat10-examples/examples seed/webapps
    cp debian/usr/share/tomcat10/etc/{web.xml,catalina.properties} seed/conf
    # That file admits only visitors from localhost.
    rm -rf debian ./*.deb seed/webapps/examples/META-INF/context.xml ../runtimes/java
    mkdir ../runtimes/java
    local java; java=$(dirname "$(dirname "$(readlink -f "$(command -v java)")")")
    tar -C "$java" -ch --exclude src.zip --exclude "libatk*" bin lib conf | tar -C ../runtimes/java -x
    cat > seed/conf/server.xml <<'E'
<Server port="-1"><Service name="Catalina"><Connector address="127.0.0.1" port="${port}"/>
<Engine name="Catalina" defaultHost="localhost"><Host name="localhost" appBase="webapps"/></Engine></Service></Server>
E
    # Java would choose its heap and collector by the cgroup, which differs between the arms.
    cat > start <<'E'
export JRE_HOME=$PWD/../runtimes/java CATALINA_BASE=$STATE CATALINA_TMPDIR=$STATE
JAVA_OPTS="-Dport=$PORT -Xms64m -Xmx128m -XX:+UseSerialGC" exec bin/catalina.sh run
E
}

django() {
    modules 'django==5.2.*' gunicorn
    export PYTHONPATH=lib STATE=$PWD/seed
    mkdir seed
    "$PYTHON" -m django startproject office .
    cat >> office/settings.py <<'E'
import os
DEBUG, ALLOWED_HOSTS = False, ["*"]
DATABASES["default"]["NAME"] = os.environ["STATE"] + "/db.sqlite3"
E
    "$PYTHON" manage.py migrate -v0
    "$PYTHON" manage.py shell -v0 -c '
from django.test import Client
User.objects.bulk_create(User(username=f"user{n}", email=f"user{n}@example.org") for n in range(2000))
Client().force_login(User.objects.create_superuser("admin"))
Session.objects.update(session_key="fleetvisitor", expire_date="2100-01-01T00:00Z")'
    echo "PYTHONPATH=lib exec $PYTHON -m gunicorn --workers 2 --bind 127.0.0.1:\$PORT office.wsgi" > start
}

pandas() {
    modules fastapi uvicorn pandas
    cat > app.py <<'E'
import numpy, pandas
from fastapi import FastAPI
from fastapi.responses import HTMLResponse

random = numpy.random.default_rng(1)
sales = pandas.DataFrame({name: random.integers(0, 200, 500_000) for name in ("shop", "item", "count", "day")})
for name in ("price", "cost", "tax", "weight"):
    sales[name] = random.gamma(2, 20, len(sales)).round(2)
app = FastAPI()

@app.get("/")
def size():
    return {"rows": len(sales)}

@app.get("/page/{n}", response_class=HTMLResponse)
def page(n: int):
    return sales[n * 20_000 :][:25].to_html()

@app.get("/shop/{n}")
def shop(n: int):
    return sales.price[sales.shop == n].describe().to_dict()
E
    echo "PYTHONPATH=lib exec $PYTHON -m uvicorn app:app --no-access-log --port \$PORT" > start
}

jupyter() {
    modules 'jupyterlab==4.*'
    mkdir seed
    PYTHONPATH=lib "$PYTHON" -c '
from nbformat import v4, write
for n in range(1, 21):
    write(v4.new_notebook(cells=[v4.new_code_cell(f"print({n} * {k})") for k in range(30)]), f"seed/{n}.ipynb")'
    cat > start <<E
export PYTHONPATH=\$PWD/lib JUPYTERLAB_DIR=\$PWD/lib/share/jupyter/lab JUPYTER_PATH=\$PWD/lib/share/jupyter
exec $PYTHON -m jupyterlab --allow-root --no-browser --ip 127.0.0.1 --port \$PORT --notebook-dir "\$STATE" \\
    --log-level ERROR --IdentityProvider.token= --ServerApp.allow_remote_access=True --LabApp.extension_manager=readonly
E
}

vscode() {
    conda code-server 4.114
    local from=$TOP/conda/code-server
    mkdir -p ../runtimes/node/{bin,lib}
    cp "$from/bin/node" ../runtimes/node/bin
    cp -a "$from"/lib/*.so* ../runtimes/node/lib
    cp -a "$from/share/code-server" .
    echo 'exec ../runtimes/node/bin/node code-server --auth none --disable-telemetry --disable-update-check' \
        '--bind-addr 127.0.0.1:$PORT' > start
}

for app in gitea tomcat django pandas jupyter vscode; do
    [ -e $app.done ] && continue
    echo "installing $app"
    rm -rf apps/$app && mkdir apps/$app
    (cd apps/$app; $app; mkdir -p seed)
    touch $app.done
done

# Each copy has files of its own, as different apps would. Only Java, Node.js and Python themselves are shared.
[ -e disk.done ] || COPIES=$COPIES unshare --mount bash -e <<'E'
rm -f disk.img && fallocate -l $((7 + COPIES))G disk.img
mkfs.ext4 -q -m0 -E nodiscard,lazy_itable_init=0,lazy_journal_init=0 disk.img
mkdir -p disk && mount -o loop disk.img disk && cp -a apps/runtimes disk
for app in gitea tomcat django pandas jupyter vscode; do
    for n in $(seq $COPIES); do cp -a apps/$app disk/$app$n; done
done
fallocate -l 5G disk/swap && chmod 600 disk/swap && umount disk && touch disk.done
E
echo "prepared"
