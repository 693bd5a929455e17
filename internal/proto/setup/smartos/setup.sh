#!/bin/bash
# Builds the pool of a SmartOS machine and stores its credential. The script is the same for
# every machine; smartos.go describes its environment. Every check precedes the first write.
set -u -o pipefail

# shellcheck source-path=SCRIPTDIR
source ./disks.sh

step='reading the setup parameters'
work=/var/run/muster-disks
mount=$work/root/mnt
locked='' imported=''

fail() {
	local reason="$step: $*"
	echo "MUSTER-SETUP-FAILED ${reason//$'\n'/ }"
	if [[ -n $imported ]]; then # so that the next survey can read the pool
		umount "$mount" 2>/dev/null
		zpool export zones
	fi
	if [[ -n $locked ]]; then # not rm -r, in case the pool is still mounted
		rm -f "$work"/{imported,importable,stamps,disks,head}
		rmdir "$mount" "$work"/root/zones{/global/cores,/global,} "$work/root" "$work" 2>/dev/null
	fi
	exit 1
}

# must runs a command, and fails with its output if it does.
must() {
	local out
	out=$("$@" 2>&1) || fail "$1 failed: $out"
}

begin() {
	step=$1
	echo "$step"
}

# With a wrong clock the machine could not validate the control plane's certificate.
set_clock() {
	local now
	must date -u "$MUSTER_DATE"
	now=$(date +%s)
	if ! [[ $now =~ ^[0-9]+$ ]] || ((now < MUSTER_TIME - 60 || now > MUSTER_TIME + 60)); then
		fail "the clock was set to $MUSTER_TIME but reads $now"
	fi
}

check_machine() {
	local uuid
	uuid=$(sysinfo | json UUID | tr A-F a-f) || fail "sysinfo failed"
	[[ $uuid == "$MUSTER_SERVER_UUID" ]] || fail "the setup is for machine $MUSTER_SERVER_UUID, but this is $uuid"
	memory_mib=$(sysinfo | json 'MiB of Memory')
	[[ $memory_mib =~ ^[1-9][0-9]*$ ]] || fail "sysinfo does not report the size of memory"
	((MUSTER_CAPACITY >> 20 >= memory_mib)) || fail "the pool must be at least as large as memory ($memory_mib MiB), to hold the dump and swap volumes"
}

# check_pools sets old_pool to the GUID of the pool that the approval allows to replace.
check_pools() {
	local guid stamp
	old_pool=''
	! grep '^zones|' "$work/imported" >/dev/null || fail "a pool 'zones' is imported; restart the machine, then approve again"
	! grep '|btrfs:zones:' "$work/disks" >/dev/null || fail "found a btrfs pool 'zones'; refusing to replace a pool that may not belong to this machine"
	while IFS='|' read -r guid stamp; do
		[[ -n $stamp ]] || fail "found pool 'zones' (guid $guid) without a stamp; refusing to replace a pool that may not belong to this machine"
		[[ $stamp == "$MUSTER_SERVER_UUID" ]] || fail "found pool 'zones' (guid $guid) of machine $stamp; refusing to replace another machine's pool"
		[[ $guid == "$MUSTER_REBUILD" ]] || fail "this machine already has pool 'zones' (guid $guid), and the approval does not allow replacing it"
		old_pool=$guid
	done <"$work/stamps"
}

check_disks() {
	local planned name serial found
	while read -r planned; do
		IFS='|' read -r name _ _ serial _ <<<"$planned"
		found=$(grep "^$name|" "$work/disks" | cut -d'|' -f1-6)
		[[ -n $found ]] || fail "disk $name (serial $serial) is missing"
		[[ $found == "$planned" ]] || fail "disk $name is now $found, but the approved disk is $planned"
		if [[ -n $serial ]] && (($(cut -d'|' -f2-4 "$work/disks" | grep -c -x -F -- "$(cut -d'|' -f2-4 <<<"$planned")") > 1)); then
			fail "another disk has the serial number of $name, $serial"
		fi
	done <<<"$MUSTER_DISKS"
}

create_pool() {
	must zpool create "$@" -R "$work/root" -O atime=off -O "compression=$MUSTER_COMPRESSION" \
		-O "org.muster:server_uuid=$MUSTER_SERVER_UUID" zones "${vdevs[@]}"
}

destroy_old_pool() {
	[[ -n $old_pool ]] || return 0
	begin "removing this machine's previous pool"
	must zpool import -f -N -R "$work/root" "$old_pool"
	imported=yes
	[[ $(read_stamp) == "$MUSTER_SERVER_UUID" ]] || fail "the stamp of pool 'zones' (guid $old_pool) has changed"
	must zpool destroy -f zones
	imported=''
}

# clear_disks erases the partition tables and labels, so that zpool create needs no -f and
# still refuses a disk that it finds in use.
clear_disks() {
	local name size block
	while IFS='|' read -r name _ _ _ size _; do
		for block in 0 $((size / 4096 - 1024)); do
			must dd if=/dev/zero "of=/dev/rdsk/${name}p0" bs=4096 "seek=$block" count=1024 conv=notrunc
		done
	done <<<"$MUSTER_DISKS"
}

# copy_into fills dataset $1 from directory $2, which it will cover from the next boot on.
# It leaves out the logs of services, because the agent has logged this script's environment.
copy_into() {
	must mount -F zfs "$1" "$mount"
	(cd "$2" && find . -xdev -depth -print | grep -v '^\./svc/log/' | cpio -pdm "$mount") >&2 || fail "cannot copy $2 to $1"
	must umount "$mount"
}

# create_datasets creates what the platform mounts or activates at boot.
create_datasets() {
	must zfs create -o mountpoint=legacy -o "org.smartos:server_uuid=$MUSTER_SERVER_UUID" zones/var
	must zfs create -o mountpoint=legacy zones/config
	must zfs create -o mountpoint=legacy zones/opt
	must zfs create -o mountpoint=none zones/cores
	must zfs create -o quota=10g -o mountpoint=/zones/global/cores zones/cores/global
	must zfs create -V "$(((memory_mib + 1) / 2))m" -o compression=off -o checksum=noparity zones/dump
	must zfs create -V "${memory_mib}m" -o "refreservation=$((memory_mib / 4))m" zones/swap
	must mkdir -p "$mount"
	copy_into zones/config /etc/zones
	copy_into zones/var /var
}

store_credential() {
	local dir=$mount/lib/muster-host
	must mount -F zfs zones/var "$mount"
	must mkdir -p "$dir"
	must chmod 700 "$dir"
	(umask 077 && printf '%s\n' "$credential" >"$dir/credential.new") || fail "cannot write to zones/var"
	must mv "$dir/credential.new" "$dir/credential"
	must umount "$mount"
}

for name in SERVER_UUID TIME DATE DISKS VDEVS CAPACITY COMPRESSION CREDENTIAL SENTINEL; do
	name=MUSTER_$name
	[[ -n ${!name-} ]] || fail "$name is not set"
done
: "${MUSTER_REBUILD=}" "${MUSTER_UNEQUAL=}"
# Keep the secrets out of the environment of other programs.
credential=$MUSTER_CREDENTIAL sentinel=$MUSTER_SENTINEL
unset MUSTER_CREDENTIAL MUSTER_SENTINEL
read -r -a vdevs <<<"$MUSTER_VDEVS"
umask 022

# After a success the lock stays until the reboot, so no second script can run.
mkdir -m 700 "$work" 2>/dev/null || fail "another setup or a survey is using the disks; restart the machine, then approve again"
locked=yes

begin 'setting the clock'
set_clock
begin 'identifying the machine'
check_machine
begin 'looking for existing pools'
list_disks
check_pools
begin 'comparing the disks with the approved plan'
check_disks
begin 'checking that the pool can be built'
create_pool -n -f # -n writes nothing; -f ignores the contents that were just compared
destroy_old_pool
begin 'clearing the planned disks'
clear_disks
begin 'building the pool'
create_pool ${MUSTER_UNEQUAL:+-f} # zpool requires -f for disks of unequal size
imported=yes
begin 'creating and stamping the datasets'
create_datasets
begin 'storing the credential'
store_credential
begin 'closing the pool'
must zpool export zones
echo "$sentinel"
exit 113 # asks the agent to reboot
