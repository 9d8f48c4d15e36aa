#!/bin/sh
# In namespaces of its own: a copy of this machine's files, in DIRECTORY/memory/root. What is written there is in memory.
# offline.sh DIRECTORY CHECKOUT: DIRECTORY is an empty one of the host. DIRECTORY/share, on its disk, is /mnt there.
set -eu
work=$1 checkout=$2
own=$work/memory root=$work/memory/root
mount --make-rprivate /
mkdir "$own" "$work/share"
mount -t tmpfs tmpfs "$own"
mount -t proc proc /proc
ip link set lo up
mkdir "$own/upper" "$own/work" "$root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$own/upper,workdir=$own/work" "$root"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
mount -t tmpfs -o mode=1777 tmpfs "$root/tmp"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
# The copy lacks a checkout below /tmp or on another file system.
if [ ! -e "$root$checkout/pyproject.toml" ]; then
    mkdir -p "$own/checkout/upper" "$own/checkout/work" "$root$checkout"
    layers="lowerdir=$checkout,upperdir=$own/checkout/upper,workdir=$own/checkout/work"
    mount -t overlay overlay -o "$layers" "$root$checkout"
fi
mount --bind "$work/share" "$root/mnt"
touch "$work/ready"
sleep infinity &
wait
