#!/bin/sh
# Keeps this node's Ceph user and key where clients read them.
set -eu
# shellcheck source=../ceph-mon/common.sh
. "${0%/*}/common.sh"

keyring_file=/etc/ceph/ceph.keyring
user_file=/etc/ceph/rbd.user
reason=/run/muster-ceph-client.reason

current_user() { echo "rbd-$(setting node)-$(digest user | cut -c 1-8)"; }
cluster() { ceph_as "client.$(current_user)" "$@"; }

# install replaces the key only once the new one works.
install() {
	user=$(current_user)
	key=$(key_for "client.$user")
	cluster fsid >/dev/null || no "waiting for the monitors to accept the user client.$user from $(setting address)"
	keyring "client.$user" "$key" | store_secret $keyring_file
	echo "$user" >$user_file
}

run() {
	while :; do
		secret=$(digest secret)
		wait_for $reason install
		wait_for_new_secret "$secret"
	done
}

health() { [ -e $keyring_file ] || not_running $reason; }

# stopping deletes the key when the module is removed, but not for a restart or a shutdown.
stopping() {
	[ "$(systemctl is-system-running)" != stopping ] || return 0
	systemctl list-jobs --no-legend muster-ceph-client.service | grep -qw stop || return 0
	rm -f $keyring_file $user_file
}

forget() { revoke "$MUSTER_GONE_NODE"; }

case $1 in
run | health | stopping | forget) "$1" ;;
*) no "unknown command $1" ;;
esac
