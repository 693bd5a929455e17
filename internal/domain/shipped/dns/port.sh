#!/bin/sh
# Keeps the fleet's DNS server from taking port 53 away from a DNS server of this node.
# Usage: port.sh check | warnings
#
# A server that listens on all addresses cannot start while the fleet's server listens on one. Its port
# is free whenever it restarts, and early in a boot, so a free port does not prove that the conflict is over.
# The script therefore records the conflict on disk, until it sees that server listen on single addresses.
set -eu

record=/var/lib/muster-dns-conflict

# Prints a line for each socket on port 53: "all" or "single" for its addresses, and its program's name.
# ss shows a socket for all addresses of both IP versions as "*", and one for IPv6 alone as "[::]".
listeners() {
	sockets=$(ss --no-header --listening --numeric --tcp --udp --processes 'sport = :53')
	printf '%s\n' "$sockets" | awk '
		{ program = split($0, quoted, "\"") > 1 ? quoted[2] : "another program" }
		$5 ~ /^(0\.0\.0\.0|\*)[%:]/ { print "all", program; next }
		NF && $5 !~ /^\[::\]/ { print "single", program }'
}

describe_conflict() {
	echo "$(cat "$record") uses port 53 on all addresses, so the fleet's DNS server cannot start;" \
		"make it listen only on its own addresses (in dnsmasq, set bind-dynamic), or remove it and delete $record"
}

check() {
	found=$(listeners)
	owner=$(echo "$found" | sed -n 's/^all //p' | head -n 1)
	recorded=$([ ! -e "$record" ] || cat "$record")
	if [ -z "$owner" ]; then
		if echo "$found" | grep -qxF "single $recorded"; then
			rm "$record"
		fi
	elif [ "$owner" != "$recorded" ]; then
		echo "$owner" >"$record"
		sync "$record" "${record%/*}"
	fi
	if [ -e "$record" ]; then
		describe_conflict >&2
		exit 1
	fi
}

case $1 in
check) check ;;
warnings) [ ! -e "$record" ] || echo "error PORT_TAKEN $(describe_conflict)" ;;
esac
