#!/bin/sh
# Runs a Ceph monitor, and answers muster's questions about it.
set -eu
# shellcheck source=common.sh
. "$(dirname "$0")/common.sh"

name=$(daemon_name "$(setting placement_name)" "$(setting placement_id)")
state=/var/lib/ceph/muster-$name
store=$state/store
socket=/run/ceph/ceph-mon.$name.asok
admin_keyring=/etc/ceph/ceph.client.admin.keyring

# cluster runs a Ceph command. A member uses the monitors' own key, which works while the
# admin's is being changed.
cluster() {
	if [ -e "$store/keyring" ]; then
		ceph_as mon. "$(sed -n 's/^[[:space:]]*key = //p' "$store/keyring" | head -n 1)" "$@"
	else
		ceph_as client.admin "$(key_from "$here/admin.secret")" "$@"
	fi
}

# may_create_cluster succeeds only if nothing suggests that a cluster exists already.
may_create_cluster() {
	[ "$(setting first)" = yes ] && [ ! -e "$state/was-member" ] || return 1
	! tr , '\n' <"$here/placements" | grep -qE '^ceph-(mgr|osd)-' || return 1
	for peer in $(setting peers | tr , ' '); do
		case $peer in *:*) peer="[$peer]" ;; esac
		! socat -u /dev/null "TCP:$peer:3300,connect-timeout=3" 2>/dev/null || return 1
	done
}

# create_store prepares the monitor to join the cluster, or to be the first of a new one.
create_store() {
	[ ! -e "$state/leaving" ] || no "the monitor has left the cluster"
	[ ! -d "$store" ] || return 0
	new=$state/new
	rm -rf "$new"
	mkdir -m 700 "$new"
	address=$(setting address)
	case $address in *:*) address="[$address]" ;; esac
	if may_create_cluster; then
		echo "creating a new cluster"
		monmaptool --create --fsid "$(cat /proc/sys/kernel/random/uuid)" --addv "$name" "[v2:$address:3300,v1:$address:6789]" "$new/map"
		key=$(ceph-authtool --gen-print-key)
	else
		cluster mon getmap -o "$new/map" || no "waiting for a quorum to join; a new cluster is created only by the first monitor, while no manager or OSD is placed"
		members=$(monmaptool --print "$new/map")
		! echo "$members" | grep -qF "v2:$address:3300/" || no "waiting until the previous monitor at $address is forgotten"
		key=$(cluster auth get-key mon. | jq -er .key)
	fi
	write_keyring "$new/keyring" mon. "$key"
	printf '\tcaps mon = "allow *"\n' >>"$new/keyring"
	ceph-mon --mkfs --conf "$here/ceph.conf" --id "$name" --mon-data "$new/store" --monmap "$new/map" --keyring "$new/keyring"
	chown -R ceph:ceph "$new/store"
	sync -f "$new"
	mv "$new/store" "$store"
	rm -rf "$new"
}

# users prints the keyring of the users that the modules need. Nodes without a monitor get
# only the commands that their scripts run.
users() {
	cat <<-EOF
		[client.admin]
		key = $(key_from "$here/admin.secret")
		caps mon = "allow *"
		caps mgr = "allow *"
		caps osd = "allow *"
		caps mds = "allow *"
		[client.muster-mgr]
		key = $(key_from "$here/mgr.secret")
		caps mon = "profile bootstrap-mgr, allow r, allow command 'mgr fail', allow command 'auth rm' with entity prefix mgr."
		[client.muster-osd]
		key = $(key_from "$here/osd.secret")
		caps mon = "profile bootstrap-osd, allow r$(printf ", allow command 'osd %s'" stop set-group unset-group 'crush add-bucket' 'crush create-or-move' 'crush move' 'crush reweight' 'crush rm'), allow command 'auth rm' with entity prefix osd., allow command 'osd pool set' with var=crush_rule val=replicated_rack"
		caps mgr = "allow r, allow command 'osd purge'"
		[client.rbd]
		key = $(key_from "$here/rbd.secret")
		caps mon = "profile rbd"
		caps mgr = "profile rbd pool=rbd"
		caps osd = "profile rbd pool=rbd"
	EOF
}

# configure creates or updates the users. The founder also creates the rack rule and the
# pool, once, so that a pool that an operator deletes does not return.
configure() {
	ask_daemon "$socket" mon_status | grep -qE '"state": *"(leader|peon)"' || no "waiting for a quorum"
	if [ "$(setting first)" = yes ] && [ ! -e "$state/configured" ]; then
		cluster osd crush rule create-replicated replicated_rack default rack
		cluster osd pool create rbd
		cluster osd pool application enable rbd rbd
	fi
	users | cluster auth import -i -
	touch "$state/configured"
}

run() {
	mkdir -p "$state"
	wait_for "$state/reason" create_store
	touch "$state/was-member"
	write_keyring $admin_keyring client.admin "$(key_from "$here/admin.secret")"
	(wait_for "$state/configuring" configure &)
	exec ceph-mon -f --conf "$here/ceph.conf" --id "$name" --mon-data "$store" --mon-host "$(setting monitors)" --setuser ceph --setgroup ceph
}

health() {
	status=$(ask_daemon "$socket" mon_status) || not_running "$state/reason"
	echo "$status" | grep -qE '"state": *"(leader|peon)"' || no "mon.$name is not in a quorum"
	[ -e "$state/configured" ] || no "creating the users and the pool: $(cat "$state/configuring" 2>/dev/null)"
}

read_quorum() { quorum=$(cluster quorum_status) || no "the monitors have no quorum, or cannot be reached"; }
in_quorum() { echo "$quorum" | jq -e --arg name "$name" 'any(.quorum_names[]; . == $name)' >/dev/null; }
is_member() { echo "$quorum" | jq -e --arg name "$name" 'any(.monmap.mons[]; .name == $name)' >/dev/null; }

ok_to_stop() {
	[ -d "$store" ] || yes "mon.$name is not a member"
	cluster mon ok-to-stop "$name" || no "the monitors may have no quorum without mon.$name"
}

# discard_store stops a monitor that is no longer a member, and deletes its keys.
discard_store() {
	[ -d "$store" ] || return 0
	systemctl stop muster-ceph-mon
	mv "$store" "$state/old"
	rm -rf "$state/old" $admin_keyring
	systemctl start muster-ceph-mon
}

# evacuate leaves the cluster while the monitor still runs, because the change may need its
# vote. All others must be in the quorum, so that several can leave at the same time.
evacuate() {
	mkdir -p "$state"
	[ -d "$store" ] || [ ! -e "$state/leaving" ] || yes "mon.$name has left the cluster"
	read_quorum
	if in_quorum; then
		absent=$(echo "$quorum" | jq -r '[.monmap.mons[].name] - .quorum_names | join(", ")')
		[ -z "$absent" ] || no "waiting for $absent to return to the quorum, or to be expunged"
		[ "$(echo "$quorum" | jq '.quorum | length')" -gt 1 ] || no "stalled: mon.$name is the only monitor"
	fi
	touch "$state/leaving"
	if is_member; then
		cluster mon rm "$name" || : # The answer is lost if this monitor was to give it.
		read_quorum
		! is_member || no "mon.$name is still a member"
	fi
	discard_store
	yes "mon.$name has left the cluster"
}

cancel() {
	[ -e "$state/leaving" ] || yes "mon.$name has not left"
	read_quorum
	is_member || discard_store
	rm "$state/leaving"
	yes "mon.$name is rejoining the cluster"
}

forget() {
	gone=$(daemon_name "$MUSTER_GONE_NAME" "$MUSTER_GONE_ID")
	cluster mon rm "$gone" || no "cannot remove mon.$gone: the monitors have no quorum"
}

case $1 in
run | health | ok_to_stop | evacuate | cancel | forget) "$1" ;;
*) no "unknown command $1" ;;
esac
