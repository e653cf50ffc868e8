# Installs what the tests need, on Debian and as root. .ci/steps.sh reads this file.

export PATH=$PWD/target/lint/compose/bin:$PATH:$PWD/target/prometheus/usr/bin:$PWD/target/lint/nextest/bin:$PWD/target/lint/locks/tools

docker_answers() { timeout 10 docker version > /dev/null 2>&1; }

# Starts Docker or fails.
docker_engine() {
    docker_answers && return
    if ! command -v dockerd > /dev/null || ! command -v docker > /dev/null; then
        apt-get update -q > /dev/null
        DEBIAN_FRONTEND=noninteractive apt-get install -yq --no-install-recommends docker.io iptables > /dev/null
        # On newer Debian the client is a package of its own.
        command -v docker > /dev/null || DEBIAN_FRONTEND=noninteractive apt-get install -yq docker-cli > /dev/null
    fi
    service docker start > /dev/null 2>&1 || true
    for second in $(seq 1 60); do
        docker_answers && return
        if [ "$second" = 10 ]; then
            # For hosts without a service manager. A second dockerd exits at once.
            dockerd > /tmp/dockerd.log 2>&1 &
        fi
        sleep 1
    done
    echo 'error: no Docker engine answers after a minute; see /tmp/dockerd.log or `service docker status`' >&2
    exit 1
}

# unpack PACKAGE: puts its files in target/PACKAGE. Installing it would start a service, or give every action a module.
unpack() (
    mkdir -p "target/$1" && cd "target/$1"
    apt-get update -q > /dev/null
    apt-get download -q -o APT::Sandbox::User=root "$1" > /dev/null
    dpkg-deb --extract "$1"_*.deb .
)

nextest_tool() {
    command -v cargo-nextest > /dev/null && return
    if command -v micromamba > /dev/null; then
        micromamba create --yes --quiet --prefix "$PWD/target/lint/nextest" --channel conda-forge cargo-nextest=0.9.132 > /dev/null
    else
        cargo install --quiet --locked --debug --root target/lint/nextest cargo-nextest@0.9.132
    fi
}

# Debian 12 has only Compose 1. That of conda-forge calls its version `dev`.
compose_tool() {
    [[ $(docker-compose version --short 2> /dev/null) =~ ^([2-9]|dev) ]] && return
    micromamba create --yes --quiet --prefix "$PWD/target/lint/compose-env" --channel conda-forge docker-compose > /dev/null
    mkdir -p target/lint/compose/bin
    ln -sf ../../compose-env/bin/docker-compose target/lint/compose/bin
    hash -r
}

# Only uv and Poetry come on the path, without their Python.
lock_tools() {
    python3 -m venv target/lint/locks
    target/lint/locks/bin/pip install --quiet uv==0.14.0 poetry==2.5.4
    mkdir target/lint/locks/tools
    ln -s ../bin/uv ../bin/poetry target/lint/locks/tools
}

# Confined containers see only installed programs. The policy keeps the packages from starting their servers.
databases() (
    if [ ! -e /usr/sbin/policy-rc.d ]; then
        trap 'rm /usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d
        chmod +x /usr/sbin/policy-rc.d
    fi
    apt-get update -q > /dev/null
    DEBIAN_FRONTEND=noninteractive apt-get install -yq --no-install-recommends postgresql redis-server > /dev/null
)

# The modules of an example, for the Python that confined containers see.
shop_wheels() {
    local version=$(/usr/bin/python3 -c 'import platform; print(platform.python_version())')
    python3 -m pip download --quiet --only-binary :all: --python-version "$version" --dest target/shop-wheels \
        --requirement deploy/examples/shop/requirements.txt
}

# Installs the programs that the tests call.
test_tools() {
    local missing=()
    command -v promtool > /dev/null && command -v prometheus > /dev/null || unpack prometheus
    [ -d target/node-ws/usr ] || unpack node-ws
    [ -d target/python3-markdown/usr ] || unpack python3-markdown
    command -v ip > /dev/null || missing+=(iproute2)
    command -v iptables > /dev/null || missing+=(iptables)
    command -v tcpdump > /dev/null || missing+=(tcpdump)
    command -v curl > /dev/null || missing+=(curl)
    [ -x /usr/bin/git ] || missing+=(git)
    command -v openssl > /dev/null || missing+=(openssl)
    command -v nsenter > /dev/null || missing+=(util-linux)
    command -v faketime > /dev/null || missing+=(faketime)
    command -v mkfs.ext4 > /dev/null || missing+=(e2fsprogs)
    command -v chromium > /dev/null || missing+=(chromium)
    command -v pebble > /dev/null || missing+=(pebble)
    command -v tmux > /dev/null || missing+=(tmux)
    command -v strace > /dev/null || missing+=(strace)
    [ -x /usr/bin/python3 ] || missing+=(python3)
    [ -d /usr/lib/python3/dist-packages/requests ] || missing+=(python3-requests)
    [ -x /usr/bin/node ] || missing+=(nodejs)
    command -v npm > /dev/null || missing+=(npm)
    python3 -m pip --version > /dev/null 2>&1 || missing+=(python3-pip)
    python3 -m ensurepip --version > /dev/null 2>&1 || missing+=(python3-venv)
    if [ ${#missing[@]} != 0 ]; then
        apt-get update -q > /dev/null
        DEBIAN_FRONTEND=noninteractive apt-get install -yq --no-install-recommends "${missing[@]}" > /dev/null
    fi
    [ -x /usr/bin/redis-server ] && compgen -G '/usr/lib/postgresql/*/bin/postgres' > /dev/null || databases
    [ -d target/lint/locks/tools ] || lock_tools
    compose_tool
    compgen -G 'target/shop-wheels/*.whl' > /dev/null || shop_wheels
}
