#!/bin/busybox sh
# The guest's init, run from the initrd: sets up devices and the root file system, then execs the agent.
B=/bin/busybox
die() {
    echo "blixard-init: $*" >/dev/console
    $B reboot -f
}
has_port() {
    [ -n "$BLIXARD_VSOCK" ] && return
    for port in /dev/vport*; do [ -e "$port" ] && return; done
    return 1
}
$B mkdir -p /proc /sys /dev /image /memory /root
$B mount -t proc -o nosuid,nodev,noexec proc /proc
$B mount -t sysfs -o nosuid,nodev,noexec sysfs /sys
$B mount -t devtmpfs -o nosuid devtmpfs /dev
# Only the guest image and the inbox get their driver now. The other disks differ between clones, and Firecracker
# cannot reset a device that has been used.
bind_first_disks() {
    count=0
    for device in /sys/bus/virtio/devices/*; do
        read -r type <"$device/device"
        [ "$type" = 0x0002 ] && [ $((count += 1)) -le 2 ] && echo "${device##*/}" >/sys/bus/virtio/drivers/virtio_blk/bind
    done
    echo 1 >/sys/bus/virtio/drivers_autoprobe
}

while read -r module; do
    [ "$module" = virtio_blk.ko ] && echo 0 >/sys/bus/virtio/drivers_autoprobe
    $B insmod "/modules/$module" || die "cannot load $module"
    [ "$module" = virtio_blk.ko ] && bind_first_disks
done <"/modules/order${BLIXARD_VSOCK:+-vsock}"

# Devices appear a moment after their drivers.
tries=0
until [ -e /dev/vda ] && has_port; do
    tries=$((tries + 1))
    [ $tries -lt 3000 ] || die "no disk or no agent port"
    $B usleep 10000
done

# The image stays read-only; writes go to an overlay in memory. nosuid disables setuid programs.
$B mount -t ext4 -o ro,noatime,nosuid,nodev /dev/vda /image || die "cannot mount the image"
$B mount -t tmpfs -o mode=0755,size=90% memory /memory
$B mkdir /memory/upper /memory/work
$B mount -t overlay -o nosuid,nodev,lowerdir=/image,upperdir=/memory/upper,workdir=/memory/work root /root || die "cannot mount the overlay"
$B mkdir -p /root/opt/blixard
$B cp -r /guest/lib /root/opt/blixard/lib

$B mkdir -p /dev/shm /dev/pts
# devtmpfs creates device nodes, but not the symlinks that shells and other programs expect.
$B ln -s /proc/self/fd /dev/fd
for stream in 0:stdin 1:stdout 2:stderr; do $B ln -s "/proc/self/fd/${stream%:*}" "/dev/${stream#*:}"; done
$B mount -t tmpfs -o nosuid,nodev,mode=1777 shm /dev/shm
$B mount -t devpts -o nosuid,noexec,gid=5,mode=620,ptmxmode=666 devpts /dev/pts
$B mount -t cgroup2 -o nosuid,nodev,noexec cgroup2 /sys/fs/cgroup || die "cannot mount cgroup2"
for directory in proc sys dev; do $B mount --move /$directory /root/$directory; done
$B mount -t tmpfs -o nosuid,nodev,mode=0755 run /root/run
$B mount -t tmpfs -o nosuid,nodev,mode=1777 tmp /root/tmp

$B ip link set lo up
$B hostname guest
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 HOME=/root
cd /root || die "no root directory"
exec $B switch_root -c /dev/console /root /usr/bin/python3 -S -E /opt/blixard/lib/start_agent.py
