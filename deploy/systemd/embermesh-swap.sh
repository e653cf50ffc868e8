#!/bin/sh
# Starts or stops a swap that is encrypted with a new key each time, and the kernel's compression in front of it.
# `embermesh swap on` installs this script, and `embermesh swap off` removes it. Either step may be repeated.
set -eu
PATH=$PATH:/usr/sbin:/sbin
file=/var/embermesh.swap
name=embermesh-swap
device=/dev/mapper/$name
before=/run/$name.before
# While this exists, agents may enlarge zswap's pool, and pass it by.
consent=/run/$name.zswap
pool=/sys/module/zswap/parameters/max_pool_percent

is_on() { [ -e $device ] && grep -q -e "^$device " -e "^$(readlink -f $device) " /proc/swaps; }

# A kernel may lack a setting.
tune() {
    [ -e "$1" ] || return 0
    echo "$1 $(cat "$1")" >> $before
    case $1 in
    # A host with zram may have more already, and Linux before 5.8 takes at most 100.
    */swappiness) [ "$(cat "$1")" -ge "$2" ] || echo "$2" 2> /dev/null > "$1" || echo 100 > "$1" ;;
    # The kernel may lack that allocator.
    */zpool) echo "$2" 2> /dev/null > "$1" || true ;;
    *) echo "$2" > "$1" ;;
    esac
}

start() {
    is_on && return
    stop
    # Through the page cache, each page would stay in memory, and be charged to its container.
    loop=$(losetup --find --show --direct-io=on $file)
    # The loop device then lasts as long as the encrypted one.
    trap 'losetup --detach "$loop"' EXIT
    cryptsetup open --type plain --cipher aes-xts-plain64 --key-size 512 --key-file /dev/urandom "$loop" $name
    mkswap $device > /dev/null
    swapon --priority 10 $device
    # With the usual fifth, the p99 of apps that need twice the memory was over twice as long.
    tune /sys/module/zswap/parameters/max_pool_percent 33
    # Otherwise a full pool refuses all pages until it has written a tenth of its own to the disk, one by one.
    tune /sys/module/zswap/parameters/accept_threshold_percent 100
    # Debian 12 and Ubuntu 24.04 have zbud, which stores at most two pages in one.
    tune /sys/module/zswap/parameters/zpool zsmalloc
    tune /sys/module/zswap/parameters/enabled Y
    [ -e $pool ] || return 0
    # A compressed page comes back sooner than one of a file.
    tune /proc/sys/vm/swappiness 140
    (umask 077 && cat $pool > $consent)
}

stop() {
    if is_on; then swapoff $device; fi
    if [ -e $device ]; then cryptsetup close $name; fi
    rm -f $consent
    if [ -e $before ]; then
        while read -r setting value; do echo "$value" > "$setting"; done < $before
        rm $before
    fi
}

case "${1:-}" in
start) start ;;
stop) stop ;;
*) echo "usage: $0 start|stop" >&2 && exit 2 ;;
esac
