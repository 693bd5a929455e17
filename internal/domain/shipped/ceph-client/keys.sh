#!/bin/sh
# Writes the key of the Ceph user client.rbd in the forms that clients read, or deletes it.
set -eu
# shellcheck source=../ceph-mon/common.sh
. "$(dirname "$0")/common.sh"

keyring=/etc/ceph/ceph.client.rbd.keyring
plain=/etc/ceph/rbd.key

case $1 in
write)
	umask 077
	key=$(key_from "$here/rbd.secret")
	write_keyring $keyring client.rbd "$key"
	echo "$key" >$plain.new
	sync $plain.new
	mv $plain.new $plain
	;;
delete) # only when the module is removed, not for a restart or a shutdown
	[ "$(systemctl is-system-running)" != stopping ] || exit 0
	systemctl list-jobs --no-legend muster-ceph-client.service | grep -qw stop || exit 0
	rm -f $keyring $plain
	;;
esac
