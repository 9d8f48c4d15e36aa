#!/bin/sh
# In namespaces of its own: Debian's systemd as the first process of a copy of ROOT. What it writes is in memory.
# boot.sh DIRECTORY ROOT: DIRECTORY/memory is the disk, which a second boot finds again; DIRECTORY/share is /mnt there.
set -eu
work=$1
mount --make-rprivate /
mkdir -p "$work/memory/upper" "$work/memory/work" "$work/memory/root"
mkdir -p -m 700 "$work/memory/home"
root=$work/memory/root
mount -t overlay overlay -o "lowerdir=$2,upperdir=$work/memory/upper,workdir=$work/memory/work" "$root"
mount -t proc proc "$root/proc"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
mount -t tmpfs tmpfs "$root/tmp"
mount --bind "$work/share" "$root/mnt"
mount --bind "$work/memory/home" "$root/root"
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
mkdir "$root/dev/pts" "$root/dev/shm"
mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"
mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
for device in null zero full random urandom tty; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
done
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
if [ ! -d "$root/host" ]; then  # the first boot
    for unit in networking systemd-networkd-wait-online ifupdown-wait-online NetworkManager-wait-online systemd-firstboot
    do
        ln -sf /dev/null "$root/etc/systemd/system/$unit.service"  # the test sets up the network
    done
    # Nothing starts that the host has enabled. A machine id keeps systemd from enabling every installed service.
    rm -rf "$root"/etc/systemd/system/*.target.wants "$root"/etc/rc?.d/S* "$root/etc/machine-id"
    tr -d - < /proc/sys/kernel/random/uuid > "$root/etc/machine-id"
    mkdir "$root/host"
fi
cd "$root"
pivot_root . host
umount -l /host
# In a container systemd leaves this to whoever made it; without it credentials do not arrive.
mount --make-rshared /
exec env -i container=other PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --unit=multi-user.target
