#!/bin/bash
# Stands in for the illumos command that it is called as. zpool and zfs are the real ones, with
# disk names mapped to files and without the options that zfs-fuse lacks. A call fails if it
# matches the pattern in /mnt/fail.
set -u
tool=${0##*/}
echo "$tool $*" >>/mnt/calls
if [[ -s /mnt/fail ]] && grep -qEf /mnt/fail <<<"$tool $*"; then
	echo "injected failure" >&2
	exit 1
fi
PATH=/mnt/real:$PATH # zfs runs mount and umount
args=()
case $tool in
diskinfo) [[ $* == -cHp ]] && cat /mnt/diskinfo ;;
sysinfo) cat /mnt/sysinfo ;;
json) sed -n "s/^ *\"$1\": \"\(.*\)\",\?\$/\1/p" ;;
date)
	if [[ $1 == +%s ]]; then
		cat /mnt/clock
	elif [[ $1 == -u && $2 =~ ^(..)(..)(..)(..)(....)\.(..)$ ]]; then
		d=("${BASH_REMATCH[@]}")
		[[ -e /mnt/stuck-clock ]] || /usr/bin/date -u -d "${d[5]}-${d[1]}-${d[2]} ${d[3]}:${d[4]}:${d[6]}" +%s >/mnt/clock
	else
		exit 2
	fi
	;;
mount) # zfs-fuse has no legacy mounts
	[[ "$1 $2" == '-F zfs' && $(/mnt/real/zfs get -H -o value mountpoint "$3") == legacy ]] || exit 1
	root=$(/mnt/real/zpool list -H -o altroot zones)
	echo "$3" >/mnt/mounted
	/mnt/real/zfs set "mountpoint=${4#"$root"}" "$3"
	mountpoint -q "$4" || /mnt/real/zfs mount "$3"
	;;
umount)
	mountpoint -q "$1" && /mnt/real/zfs set mountpoint=legacy "$(</mnt/mounted)"
	;;
zpool)
	verb=$1
	[[ $verb == import ]] && args=(-d /mnt/disks)
	while shift && (($#)); do
		case $1 in
		-N) ;;
		-o) if [[ $2 == readonly=on ]]; then shift; else args+=("$1"); fi ;;
		c[0-9]*d0) args+=("/mnt/disks/$1") ;;
		*) args+=("$1") ;;
		esac
	done
	if [[ $verb == destroy || $verb == export ]]; then # FUSE releases a file system after it is unmounted
		for _ in {1..300}; do
			out=$(/mnt/real/zpool "$verb" "${args[@]}" 2>&1) && exit
			[[ $out == *busy* ]] || break
			sleep 0.1
		done
		echo "$out" >&2
		exit 1
	fi
	exec /mnt/real/zpool "$verb" "${args[@]}"
	;;
zfs)
	if [[ "$1 $2" == 'create -V' ]]; then # zfs-fuse has no volumes
		set -- create -o mountpoint=none -o "test:volsize=$3" "${@: -1}"
	fi
	exec /mnt/real/zfs "$@"
	;;
esac
