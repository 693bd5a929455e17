#!/bin/sh
# Runs a Ceph manager, and answers muster's questions about it.
set -eu
# shellcheck source=../ceph-mon/common.sh
. "${0%/*}/common.sh"

name=$(daemon_name "$(setting placement_name)" "$(setting placement_id)")
data=/var/lib/ceph/mgr/muster-$name
reason=/run/muster-$name.reason

cluster() { ceph_as "mgr.$name" "$@"; }

check_key() { cluster fsid >/dev/null || no "waiting for the monitors to accept the user mgr.$name"; }

run() {
	restart_on_new_secret "$(digest secret)"
	wait_for "$reason" check_key
	as_daemon mkdir -p "$data"
	keyring "mgr.$name" "$(key_for "mgr.$name")" | store_secret "$data/keyring" as_daemon
	exec ceph-mgr -f --conf "$here/ceph.conf" --id "$name" --mgr-data "$data" --mon-host "$(setting monitors)" --setuser ceph --setgroup ceph
}

# stopped lets a standby take over at once, instead of after 30 seconds of silence.
stopped() { cluster mgr fail "$name"; }

# The status command exists only once the manager has authenticated.
health() { ask_daemon "/run/ceph/ceph-mgr.$name.asok" status | grep -q '^{' || not_running "$reason"; }

ok_to_stop() {
	map=$(read_as "mgr.$name" 'mgr dump') || no "the monitors have no quorum, or cannot be reached"
	echo "$map" | jq -e --arg name "$name" '.[0] | [select(.available).active_name, .standbys[].name] - [$name] | any' >/dev/null ||
		no "no other manager is ready to take over from mgr.$name"
}

forget() {
	gone=$(daemon_name "$MUSTER_GONE_NAME" "$MUSTER_GONE_ID")
	cluster mgr fail "$gone" || no "cannot replace mgr.$gone"
	revoke "$MUSTER_GONE_NODE"
}

case $1 in
run | stopped | health | ok_to_stop | forget) "$1" ;;
*) no "unknown command $1" ;;
esac
