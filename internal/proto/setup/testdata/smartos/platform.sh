#!/bin/bash
# Turns the current mount namespace into a stand-in for SmartOS, with zfs-fuse as its ZFS, and
# runs the arguments. The disks are files in /mnt/disks. Run it under unshare --mount --pid --fork.
set -eu
tools=$(dirname "$(readlink -f "$0")")/tool.sh
exec 9<"$tools"

mount -t tmpfs none /mnt
mkdir -p /mnt/{disks,sbin,real,dev/rdsk,etc/zones}
cat <&9 >/mnt/tool.sh
chmod +x /mnt/tool.sh
cp /bin/mount /bin/umount /usr/sbin/{zpool,zfs,zfs-fuse} /mnt/real/
for tool in zpool zfs mount umount date diskinfo sysinfo json; do
	ln -s /mnt/tool.sh /mnt/sbin/$tool
done
# The scripts must not be able to reach a real disk, clock or pool.
for device in null zero random urandom fuse; do
	touch /mnt/dev/$device
	mount --bind /dev/$device /mnt/dev/$device
done
ln -s /proc/self/fd /mnt/dev/fd
cp -a /etc/{alternatives,ld.so.cache,passwd,group} /mnt/etc/
echo '# zone index' >/mnt/etc/zones/index
mount --rbind /mnt/dev /dev
mount --bind /mnt/etc /etc
mount -t tmpfs none /var
mkdir -p /var/{run,lock/zfs,lib,svc/log}
mount -t tmpfs none /var/run
mkdir -p /var/run/{zfs,lock/zfs}
echo 'from the ramdisk' >/var/svc/marker
mount --bind /mnt/sbin /usr/sbin
touch /mnt/diskinfo /mnt/calls

(cd / && exec /mnt/real/zfs-fuse --no-daemon --no-kstat-mount) >/mnt/zfs-fuse.log 2>&1 &
for _ in {1..600}; do
	/mnt/real/zpool list >/dev/null 2>&1 && break
	sleep 0.1
done
export PATH=/usr/sbin:/usr/bin
"$@"
