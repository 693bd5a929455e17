#!/bin/sh
# Runs the Ceph OSD of one disk, and answers muster's questions about it. The OSD's UUID is
# the disk's ID. Its number is always looked up by that, because Ceph reuses numbers.
# shellcheck disable=SC2016 # The programs in single quotes are jq's.
set -eu
# shellcheck source=../ceph-mon/common.sh
. "${0%/*}/common.sh"

disk=$(setting disk)
device=/srv/ceph/$disk/block # the agent provides it once it has identified and unlocked the disk
state=/var/lib/ceph/muster-osd-$(setting placement_id) # not on the disk, which may be dead
socket=/run/ceph/muster-osd-$disk.asok

# After an OSD goes up or down, the statistics describe the past for up to this many seconds.
statistics_lag=15

cluster() { ceph_as "client.muster-osd-$(setting placement_id)" "$@"; }
batch() { read_as "client.muster-osd-$(setting placement_id)" "$@"; }

take_snapshot() {
	snapshot=$(batch status 'osd dump' 'osd tree' 'osd crush rule dump') ||
		no "the Ceph monitors have no quorum, cannot be reached, or do not accept this node's key yet"
}

# query runs a jq program on the snapshot, with the definitions of cluster.jq.
query() {
	program=$1
	shift
	printf %s "$snapshot" | jq -r -L "$here" "$@" 'include "cluster"; {status: .[0], map: .[1], tree: .[2], rules: .[3]} | '"$program"
}

find_osd() { query 'osd_on($disk).osd' --arg disk "$1"; }
weight_of() { query 'weight_of($id)' --argjson id "$1"; }

# A host bucket is found by the end of its node's ID, so that renaming a node cannot make
# two failure domains of it.
host_suffix() { echo "-$(printf %s "$1" | tail -c 12)"; }
suffix=$(host_suffix "$(setting node)")
bucket_name() { printf %s "$1" | tr -c 'A-Za-z0-9_.-' _; }
labeled_rack() { bucket_name "$(setting rack | sed 's/^./rack-&/')"; }

# remove_empty_rack fails harmlessly if the rack has hosts.
remove_empty_rack() { [ -z "$1" ] || cluster osd crush rm "$1" 2>/dev/null || :; }

# locate_host puts the node's bucket into the rack that its label names, unless that would
# leave a pool with too few racks. It sets $host and $rack.
locate_host() {
	rack=$(labeled_rack)
	host=$(query 'host_with($suffix).name' --arg suffix "$suffix")
	was=$(query 'host_with($suffix).rack' --arg suffix "$suffix")
	[ -z "$host" ] || [ "$was" != "$rack" ] || return 0
	refusal=$(query 'refusal($suffix; $rack)' --arg suffix "$suffix" --arg rack "$rack")
	[ -z "$refusal" ] || no "$refusal"
	if [ -z "$host" ]; then
		host=$(bucket_name "$(setting hostname)")$suffix
		# One command creates and places the bucket, because a later attempt takes any bucket for placed.
		cluster osd crush add-bucket "$host" host root=default ${rack:+"rack=$rack"}
	else
		cluster osd crush move "$host" root=default ${rack:+"rack=$rack"}
		remove_empty_rack "$was"
	fi
}

# spread_over_racks is never undone by these scripts, because that would reduce safety.
spread_over_racks() {
	take_snapshot
	query pools_for_racks | while read -r pool; do
		cluster osd pool set "$pool" crush_rule replicated_rack
	done
}

# holds_osd succeeds if the disk's label has more than the 60 bytes that the agent writes.
holds_osd() { [ "$(head -c 4096 "$device" 2>/dev/null | tr -d '\0' | wc -c)" -gt 60 ]; }
label() { ceph-bluestore-tool show-label --dev "$device" 2>/dev/null | jq -r --arg field "$1" '.[][$field] // empty'; }
erase_hint="remove the disk from the fleet, erase it and adopt it again"

# format does the work of "ceph-volume raw prepare", which cannot be given the OSD's UUID or key, and
# needs a user that all nodes share.
format() {
	new=/run/muster-osd-$disk.new
	rm -rf "$new"
	install -d -m 700 -o ceph -g ceph "$new"
	as_daemon ln -s "$device" "$new/block"
	ceph-osd --mkfs --conf "$here/ceph.conf" --no-mon-config --fsid "$(query .map.fsid)" \
		--id "$id" --osd-data "$new" --osd-uuid "$disk" --setuser ceph --setgroup ceph
	rm -r "$new"
}

# create registers and formats a new OSD. It continues after an interruption, and never
# formats one that has been up.
create() {
	exec 9>"$state/lock"
	flock 9
	[ ! -e "$state/evacuating" ] || no "the disk is being removed"
	locate_host
	[ -n "$id" ] || id=$(key_for "$disk" | jq -R '{cephx_secret: .}' | cluster osd new "$disk" -i - | jq -e .osdid)
	[ "$(label ready)" = ready ] || format
	tebibytes=$(blockdev --getsize64 "$device" | jq '. / pow(2; 40) * 65536 | ceil / 65536')
	cluster osd crush create-or-move "osd.$id" "$tebibytes" "host=$host" root=default ${rack:+"rack=$rack"}
}

prepare() {
	[ "$(head -c 59 "$device" 2>/dev/null | tail -c 36)" = "$disk" ] || no "the disk is missing, locked or unreadable"
	chown ceph:ceph "$device"
	take_snapshot
	id=$(find_osd "$disk")
	if [ -z "$id" ]; then
		! holds_osd || no "the disk holds an OSD that is not in the cluster; $erase_hint"
	elif [ "$(label ready)" != ready ]; then
		[ "$(query 'osd_on($disk).up_from' --arg disk "$disk")" = 0 ] || no "the disk has lost the label of its OSD; $erase_hint"
	elif [ "$(query 'any(.tree.nodes[]; .id == $id)' --argjson id "$id")" = true ]; then
		return 0
	fi
	create
}

# activate creates the OSD's directory, on a tmpfs that only this unit sees. The log goes there too,
# because ceph-volume runs as root, and the account ceph owns the usual directory.
activate() {
	ceph-volume --log-path /var/lib/ceph/osd raw activate --device "$device" --no-systemd
	ln -sfn "$device" "$data/block" # ceph-volume links to a name in /dev, which another disk can take
	chown -h ceph:ceph "$data/block" # with fs.protected_symlinks, the OSD may not follow root's link on this tmpfs
}

install_key() { keyring "osd.$id" "$(key_for "$disk")" | store_secret "$data/keyring" as_daemon; }

has_monitor() { ss -Htnp state established '( dport = :3300 or dport = :6789 )' | grep -q "pid=$$,"; }

# tell_key gives the running OSD a new key. It must restart only if it is down anyway, or if the
# monitors have refused its old key, after which it never calls them again.
tell_key() {
	key_override=$(key_for "$disk")
	ceph_as "osd.$id" fsid >/dev/null || no "waiting for the monitors to accept the new key"
	install_key
	if is_active; then
		printf %s "$key_override" | ceph_as "osd.$id" tell "osd.$id" rotate-key -i -
		for _ in $(seq 30); do
			! has_monitor || return 0
			sleep 2
		done
	fi
	echo "restarting the OSD with its new key"
	kill $$
}

follow_secret() {
	while :; do
		wait_for_new_secret "$secret"
		secret=$(digest secret)
		wait_for "$state/rekeying" tell_key
	done
}

is_active() { ask_daemon "$socket" status | grep -q '"state": *"active"'; }

# allow_out undoes what stopping did. Doing so before the OSD is up would start a rebalance.
allow_out() {
	[ -e "$state/noout" ] || return 0
	is_active || no "waiting for the OSD to come up"
	cluster osd unset-group noout "osd.$id"
	rm "$state/noout"
}

apply_label() {
	take_snapshot
	locate_host
	spread_over_racks
}

# follow_label runs beside the OSD, so that a new rack label needs no restart.
follow_label() {
	wait_for "$state/starting" allow_out
	while :; do
		applied=$(setting rack)
		wait_for "$state/label-refused" apply_label
		while [ "$(setting rack)" = "$applied" ]; do sleep 5; done
	done
}

run() {
	make_state_directory "$state"
	wait_for "$state/reason" prepare
	id=$(label whoami)
	data=/var/lib/ceph/osd/ceph-$id
	wait_for "$state/reason" activate
	secret=$(digest secret)
	install_key
	(follow_label &)
	(follow_secret &)
	exec ceph-osd -f --conf "$here/ceph.conf" --id "$id" --osd-data "$data" --admin-socket "$socket" \
		--mon-host "$(setting monitors)" --setuser ceph --setgroup ceph
}

# stopping keeps Ceph from rebuilding the data of an OSD that is stopped on purpose, however
# long the reboot takes. It does nothing after a crash, or if the disk has failed.
stopping() {
	[ -n "${MAINPID:-}" ] && [ ! -e "$state/evacuating" ] || return 0
	timeout 10 dd if="$device" of=/dev/null iflag=direct bs=4096 count=1 status=none || return 0
	take_snapshot
	id=$(find_osd "$disk")
	[ -n "$id" ] || return 0
	# A flag that an operator has set must outlast the restart.
	[ "$(query 'osd_on($disk).state | any(. == "noout")' --arg disk "$disk")" = false ] || return 0
	touch "$state/noout"
	sync -f "$state"
	cluster osd set-group noout "osd.$id"
}

health() {
	status=$(ask_daemon "$socket" status) || not_running "$state/reason"
	echo "$status" | grep -q '"state": *"active"' || no "the OSD is running, but is not up in the cluster"
}

# not_yet ends a command with the reason why the placement groups are not clean.
not_yet() { no "$1$(query '("stalled: " + stall) // progress')"; }

ok_to_stop() {
	if [ "${MUSTER_STOPPING_DISKS:-$disk}" = "$disk" ] && [ -n "$(find "$state/empty" -newermt '15 seconds ago' 2>/dev/null)" ]; then
		yes "the evacuation has just found the OSD empty"
	fi
	take_snapshot
	ids=$(query '[osd_on($disks | split(" ")[]) | select(.up == 1).osd] | join(" ")' --arg disks "${MUSTER_STOPPING_DISKS:-$disk}")
	[ -n "$ids" ] || yes "the OSD is down already"
	[ "$(query .status.mgrmap.available)" = true ] || no "no Ceph manager is active"
	if [ "$(query '[weight_of($ids | split(" ")[] | tonumber)] | add > 0' --arg ids "$ids")" = true ]; then
		[ ! -e "$state/label-refused" ] || no "Ceph has not taken this node's rack: $(cat "$state/label-refused")"
		changed=$(date +%s -d "$(query .map.last_up_change)")
		[ $(($(date +%s) - changed)) -ge $statistics_lag ] || no "an OSD has just gone up or down; waiting for new statistics"
	fi
	answers=$(batch 'pg stat' "osd ok-to-stop: $ids") ||
		no "Ceph does not agree to stop the OSD: $(query '("stalled: " + (pool_without_spare // stall)) // progress')"
	echo "$answers" | jq -e -L "$here" 'include "cluster"; all(.[0].pg_summary.num_pg_by_state[].name; has_all_copies)' >/dev/null ||
		not_yet "Ceph has not finished recovering: "
	echo "$answers" | jq -e '.[1].ok_to_stop' >/dev/null || no "some data would be unavailable without the OSD"
	yes "all placement groups have all their copies"
}

# empty_osd moves the data off an OSD, and returns only once Ceph is safe without it. It
# changes the CRUSH weight, because after "osd out", safe-to-destroy agrees while objects
# still lack a copy. That command also exits with 0 when it disagrees, so its JSON decides.
empty_osd() {
	if [ "$(weight_of "$1")" != 0 ]; then
		cluster osd crush reweight "osd.$1" 0
		no "osd.$1: started to move its data"
	fi
	[ "$(query .status.mgrmap.available)" = true ] || not_yet "osd.$1: "
	answers=$(batch "osd safe-to-destroy: $1" 'pg stat') || not_yet "osd.$1: the manager cannot tell yet whether it is safe; "
	echo "$answers" | jq -e -L "$here" --argjson id "$1" \
		'include "cluster"; .[0].safe_to_destroy == [$id] and all(.[1].pg_summary.num_pg_by_state[].name; is_clean)' >/dev/null &&
		return
	[ "$(query count_unclean)" = 0 ] || not_yet "osd.$1: "
	no "osd.$1: waiting for Ceph to report it safe to destroy"
}

evacuate() {
	make_state_directory "$state"
	exec 9>"$state/lock"
	flock -w 20 9 || no "the OSD is being created"
	trap 'if [ $? = 0 ]; then touch "$state/empty"; else rm -f "$state/empty"; fi' EXIT
	take_snapshot
	touch "$state/evacuating"
	id=$(find_osd "$disk")
	if [ -z "$id" ]; then
		! holds_osd || [ "$(label ceph_fsid)" = "$(query .map.fsid)" ] || no "stalled: the disk holds an OSD of another cluster; expunge it to discard the data"
		! holds_osd || [ "$(query '.status.mgrmap.available and count_unclean == 0')" = true ] || not_yet "the OSD was purged: "
		yes "the cluster has no OSD on this disk"
	fi
	weight=$(weight_of "$id")
	if [ "$weight" != 0 ]; then
		echo "$weight" >"$state/weight"
		sync -f "$state"
	fi
	[ "$weight" != 0 ] || [ "$(query 'osd_on($disk).up_from' --arg disk "$disk")" != 0 ] || yes "osd.$id has never held data"
	empty_osd "$id"
	yes "osd.$id is empty, and all placement groups are clean"
}

cancel() {
	rm -f "$state/empty"
	if [ -s "$state/weight" ]; then
		take_snapshot
		id=$(find_osd "$disk")
		[ -z "$id" ] || cluster osd crush reweight "osd.$id" "$(cat "$state/weight")"
	fi
	rm -f "$state/weight" "$state/evacuating"
	yes "the OSD has its weight again"
}

forget() {
	take_snapshot
	id=$(find_osd "$MUSTER_GONE_DISK")
	if [ -n "$id" ]; then
		if [ "$MUSTER_GONE_REASON" = lost ]; then
			# It may still be running. These steps end that, and start the recovery even without a manager.
			cluster auth rm "osd.$id"
			cluster osd stop "osd.$id"
			[ "$(weight_of "$id")" = 0 ] || cluster osd crush reweight "osd.$id" 0
		elif [ "$(query 'osd_on($disk).up' --arg disk "$MUSTER_GONE_DISK")" = 1 ]; then
			no "osd.$id is still up"
		elif [ "$(query 'osd_on($disk).up_from' --arg disk "$MUSTER_GONE_DISK")" != 0 ]; then
			empty_osd "$id"
		fi
		cluster osd purge "osd.$id" --force || no "cannot purge osd.$id; is a Ceph manager active?"
		# An OSD that was just starting can put itself back into the map.
		[ "$MUSTER_GONE_REASON" != lost ] || no "osd.$id is purged; checking that it does not return"
		take_snapshot
	fi
	gone=$(host_suffix "$MUSTER_GONE_NODE")
	host=$(query 'host_with($suffix) | select(.is_empty).name' --arg suffix "$gone")
	if [ -n "$host" ]; then
		cluster osd crush rm "$host"
		remove_empty_rack "$(query 'host_with($suffix).rack' --arg suffix "$gone")"
	fi
	spread_over_racks # in case that was the last node without a rack
	revoke "$MUSTER_GONE_ID"
	yes "the OSD is purged"
}

case $1 in
run | stopping | health | ok_to_stop | evacuate | cancel | forget) "$1" ;;
*) no "unknown command $1" ;;
esac
