#!/usr/bin/env bash
# Boots Debian 13 with systemd, AppArmor and cgroup v2 under qemu, and tries limits, stalls and swap there
# with both engines, and a stack. With the process engine it also tries OOM kills, and a service in the swap of `embermesh swap on`, which a second boot checks again.
# The processor is emulated, so its timings say nothing. Needs root, qemu-system-x86 and debootstrap.
#
#   deploy/systemd/try-cgroup-v2.sh PROGRAM [FOLDER]
#
# FOLDER keeps the guest's files for the next run.
# With SUITE=bookworm it boots Debian 12, and tries only a container's guards: its network, its tasks, its limit, and zram.
set -euo pipefail
program=$(realpath "${1:?give a build of embermesh}")
here=$(dirname "$(realpath "$0")")
work=$(mktemp -d -p /var/tmp)
trap 'rm -rf "$work"' EXIT
suite=${SUITE:-trixie}
root=${2:-$work/root}

if [ ! -e "$root/vmlinuz" ]; then
    # Debian's kernel for clouds has no zswap.
    packages=systemd-sysv,udev,dbus,kmod,procps,iproute2,linux-image-amd64,python3,apparmor
    [ "$suite" = bookworm ] || packages+=,docker.io,docker-cli,docker-compose,busybox-static,btrfs-progs,cryptsetup-bin,dmsetup,nodejs
    debootstrap --variant=minbase --include=$packages "$suite" "$root" > /dev/null
fi
install "$program" "$root/usr/local/bin/embermesh"
install "$here/cgroup_v2.py" "$root/usr/local/bin/"
install -m 644 "$here/embermesh.service" "$root/etc/systemd/system/"
cat > "$root/etc/systemd/system/try.service" << 'UNIT'
[Unit]
Wants=basic.target
After=basic.target
SuccessAction=poweroff-force
FailureAction=poweroff-force
[Service]
Type=oneshot
ExecStart=/usr/bin/python3 -u /usr/local/bin/cgroup_v2.py
StandardOutput=tty
TTYPath=/dev/ttyS0
UNIT
mkfs.ext4 -q -d "$root" "$work/disk" 5G
truncate -s 2G "$work/swap"

# A login prompt would take the console, and a kernel that has panicked would spin until the timeout.
options='systemd.unit=try.service systemd.mask=serial-getty@ttyS0.service panic=-1'
boot() {
    timeout 1800 qemu-system-x86_64 -m 2048 -smp 2 -nographic -no-reboot -nic none \
        -kernel "$root/vmlinuz" -initrd "$root/initrd.img" \
        -append "root=/dev/vda rw console=ttyS0 quiet loglevel=1 systemd.show_status=0 $options" \
        -drive "file=$work/disk,format=raw,if=virtio" -drive "file=$work/swap,format=raw,if=virtio" \
        < /dev/null | tee "$work/log"
    grep -q '^all hold' "$work/log"
}
boot
[ "$suite" = bookworm ] || boot
