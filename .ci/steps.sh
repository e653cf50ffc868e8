# How .ci/run and .ci/deep choose, run and report their steps. Both read this file.

source .ci/tools.sh

# The build must not depend on protoc.
export PROTOC=/nonexistent
export CARGO_TERM_COLOR=never

# begin PARTS PARTS_ON_REQUEST ARGUMENT…: reads the command line.
begin() {
    local usual=$1 known="$1${2:+ $2}"
    shift 2
    chosen='' beside='' skipped=()
    while [ $# != 0 ]; do
        if [ "$1" = --skip ] && [ $# -gt 1 ]; then
            skipped+=(--skip "$2")
            shift
        elif [[ " $known " == *" $1 "* ]]; then
            chosen+=" $1"
        else
            echo "error: \`$1\` is no part: give some of \`$known\`, or --skip NAME" >&2
            exit 2
        fi
        shift
    done
    [ -n "$chosen" ] || build_once
    chosen=${chosen:-$usual}
    mkdir -p target
    LOGS=$(mktemp --directory target/ci-XXXXXX)
    touch $LOGS/steps
    trap summary EXIT
}

# A whole tier gets the build that is quickest from nothing. It lies beside the developer's, and shares the dependencies.
build_once() {
    unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS
    export CARGO_INCREMENTAL=0 RUSTC_WORKSPACE_WRAPPER=$PWD/.ci/optimise
    # Enough crates compile side by side, and each takes least in one unit. Cargo.toml has the exceptions.
    export CARGO_PROFILE_DEV_CODEGEN_UNITS=1
}

# wants PART…: whether any of these parts was asked for.
wants() {
    local part
    for part in "$@"; do [[ " $chosen " != *" $part "* ]] || return 0; done
    return 1
}

# The seconds for which all processors of the host have worked. A shell's own count would miss Docker and orphans.
busy_seconds() { awk -v ticks="$(getconf CLK_TCK)" '/^cpu / { printf "%d", ($2 + $3 + $4 + $7 + $8) / ticks }' /proc/stat; }

# step NAME COMMAND…: runs a command, and notes its time and outcome.
step() {
    local began=$SECONDS busy=$(busy_seconds) status outcome=passed
    printf '\n== %s (%s)\n' "$1" "$(date -u +%T)"
    # Before `||`, a function would go on after its errors.
    set +e
    (set -e; "${@:2}")
    status=$?
    set -e
    [ $status = 0 ] || outcome=FAILED
    printf '%5d s  %5d s  %s  %s\n' $((SECONDS - began)) $(($(busy_seconds) - busy)) $outcome "$1" >> $LOGS/steps
}

stop_if_failed() { [ "$(grep --count FAILED $LOGS/steps)" = 0 ] || exit 1; }

# together BESIDE MAIN: runs two functions at once. The output of the first comes afterwards.
together() {
    set -m # Gives the job its own process group, which the trap kills.
    "$1" < /dev/null > $LOGS/beside 2>&1 &
    beside=$!
    set +m
    "$2"
    wait $beside
    beside=
    cat $LOGS/beside
}

# build PROFILE…: builds their tests, and the programs that these start.
build() {
    local profile targets=()
    for profile in "$@"; do
        case $profile in
            unit) cargo test --workspace --locked --no-run ;;
            sim | deep-sim | deep-planted) targets+=($(targets_of "$profile")) ;;
            *) targets+=($(targets_of "$profile") --examples --bins) ;;
        esac
    done
    [ ${#targets[@]} = 0 ] || cargo build --workspace --locked $(printf '%s\n' "${targets[@]}" | sort --unique)
}

# targets_of PROFILE: what cargo has to build for a profile of .config/nextest.toml. `unit` has the default targets.
targets_of() {
    case $1 in
        sim | deep-sim) echo --test=sim ;;
        cluster | docker | timed | deep-cluster) echo --test=cluster ;;
        deep-planted) echo --test=gate --test=planted ;;
        deep-timed) echo --test=cluster --test=nemesis ;;
        fresh | long) echo --lib '--test=*' ;;
    esac
}

# selection_of PROFILE: nextest's arguments for it.
selection_of() {
    local ignored=all
    # `cargo test` has run the others.
    [ "$1" != unit ] || ignored=only
    echo --workspace --locked --profile "$1" --run-ignored $ignored $(targets_of "$1")
}

# nextest PROFILE [NICENESS]
nextest() { nice -n "${2:-0}" cargo nextest run $(selection_of "$1") -- "${skipped[@]}" 2>&1 | tee "$LOGS/$1.tests"; }

summary() {
    [ -z "$beside" ] || kill -- "-$beside" 2> /dev/null || true
    if compgen -G "$LOGS/*.tests" > /dev/null; then
        printf '\n== the slowest tests\n'
        sed -nE 's/^ *(PASS|LEAK|FAIL|TIMEOUT) \[ *([0-9]+)\.[0-9]+s\] (\([^)]*\) )?/\2 s  /p' $LOGS/*.tests | sort -rn | uniq | sed -n 1,30p
        if grep --quiet 'panicked at' $LOGS/*.tests; then
            printf '\n== why tests failed\n'
            grep --no-filename --text --after-context 4 'panicked at' $LOGS/*.tests | cut -c 1-400 | sed -n 1,30p
        fi
    fi
    printf '\n== steps, with their time and that of the processors; some ran side by side\n%s\n%5d s  in all\n' "$(cat $LOGS/steps)" $SECONDS
}
