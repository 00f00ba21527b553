#!/bin/bash
# The first process of a test machine, in namespaces of its own (see lab.py). It ends with its input.
#
#   lab_machine.sh NAME DEBIAN DISK HOMES SHARED [HOST FOLDER]...
set -eu
name=$1 debian=$2 disk=$3 homes=$4 shared=$5 root=$3/root
shift 5

mkdir -p "$disk"/{root,changes,work,plain} "$homes"
mount -t overlay overlay -o "lowerdir=$debian,upperdir=$disk/changes,workdir=$disk/work" "$root"
bind() { mkdir -p "$root$2" && mount --bind "${@:3}" "$1" "$root$2"; }
for each; do bind "$each" "$each" -o ro; done
bind "$homes" /home
bind "$shared" /shared
bind "$disk/plain" /disk # containerd can't put an overlay on an overlay

mount -t proc proc "$root/proc"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount -t tmpfs -o mode=755 run "$root/run"
mount -t tmpfs shm "$root/dev/shm"
mount -t devpts -o newinstance,ptmxmode=666 pts "$root/dev/pts"
# Most kernel settings are the host's, and the kubelet would change some. Only the network is ours.
mount --bind "$root/proc/sys/net" "$root/proc/sys/net"
mount --rbind "$root/proc/sys" "$root/proc/sys"
mount -o remount,bind,ro "$root/proc/sys"
for each in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops \
    kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do # it insists on writing these
    cat "/proc/sys/$each" >"$root/run/${each##*/}"
    mount --bind "$root/run/${each##*/}" "$root/proc/sys/$each"
done

ln -sf null "$root/dev/kmsg"
: >"$root/etc/resolv.conf"
hostname "$name"
cd "$root"
mkdir old
pivot_root . old
hash -r
umount -l /old
mount --make-rshared /
echo ready
exec env -i /bin/bash -c 'read -r _' >/dev/null
