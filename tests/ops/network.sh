#!/bin/sh
# In namespaces of its own: machines on one wire, 10.0.0.1 and so on, each a copy of this one with its own files.
# network.sh DIRECTORY COUNT CHECKOUT: DIRECTORY is an empty one of the host. What the nodes write is on its disk, all
# else in memory.
set -eu
work=$1 checkout=$3
mount --make-rprivate /
mkdir "$work/memory" "$work/backup"
mount -t tmpfs tmpfs "$work/memory"
mount -t proc proc /proc
ip link set lo up
ip link add name wire type bridge
ip link set wire up
for n in $(seq "$2"); do
    own=$work/memory/$n root=$work/memory/$n/root
    mkdir -p "$own/upper" "$own/work" "$root" "$work/$n"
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
    mkdir -p "$root/var/lib/smtpraft" "$root/etc/smtpraft" "$root/backup"
    mount --bind "$work/$n" "$root/var/lib/smtpraft"
    mount --bind "$work/backup" "$root/backup"
    unshare --net sleep infinity &
    while ! ip link add "port$n" type veth peer name wire netns $! 2>/dev/null; do sleep 0.05; done
    ip link set "port$n" master wire up
    nsenter --net="/proc/$!/ns/net" sh -c "ip link set lo up; ip addr add 10.0.0.$n/24 dev wire; ip link set wire up"
    echo $! > "$work/$n.pid"
done
touch "$work/ready"
wait
