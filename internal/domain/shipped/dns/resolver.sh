#!/bin/sh
# Adds the fleet's DNS server to this node's resolver, or removes it.
# Usage: resolver.sh add DOMAIN | keep DOMAIN | remove
#
# The server refuses other names, so the resolver asks its own servers for them. The script
# saves no copy of resolv.conf, which would go stale: it marks the lines that it changes.
set -eu

server=127.0.0.153
link=muster-dns
conf=$(readlink -m /etc/resolv.conf)

original() {
	[ ! -e "$conf" ] || sed -e '/ # muster-dns$/d' -e 's/^# muster-dns: //' "$conf"
}

# Prints resolv.conf with the server first. "rotate" would send the fleet's names to the others.
amended() {
	original | awk -v server="$server" '
		function add(line) { print line " # muster-dns" }
		$1 == "nameserver" && !seen++ {
			if ($2 == "127.0.0.53") stub = 1
			else if ($2 != server) add("nameserver " server)
		}
		$1 == "options" && /[ \t]rotate([ \t]|$)/ && !stub {
			print "# muster-dns: " $0
			sub(/[ \t]rotate/, "")
			add($0)
			next
		}
		{ print }
		END { if (!seen) { add("nameserver " server); add("nameserver 127.0.0.1") } }'
}

differs() { [ -d "${conf%/*}" ] && [ "$1" != "$([ ! -e "$conf" ] || cat "$conf")" ]; }

write() {
	differs "$1" || return 0
	printf '%s\n' "$1" >"$conf.muster-dns"
	chmod 644 "$conf.muster-dns"
	if ! mv "$conf.muster-dns" "$conf" 2>/dev/null; then # a mount point cannot be replaced
		rm "$conf.muster-dns"
		printf '%s\n' "$1" >"$conf"
	fi
}

# systemd-resolved sends a domain to its own server only through a link with an address. Its
# global setting would mix the server with the node's own. Every kernel has bridges.
add_link() {
	systemctl --quiet is-active systemd-resolved.service || return 0
	[ -e "/proc/sys/net/ipv4/conf/$link" ] || ip link add name "$link" type dummy 2>/dev/null || ip link add name "$link" type bridge
	ip address replace 169.254.0.153/32 scope global dev "$link"
	ip link set dev "$link" up
	resolvectl domain "$link" "~$1"
	resolvectl default-route "$link" no
	resolvectl llmnr "$link" no
	resolvectl dnssec "$link" no
	resolvectl dnsovertls "$link" no
	resolvectl dns "$link" "$server"
}

exec 9>/run/muster-dns.lock
flock 9

case $1 in
add)
	add_link "$2"
	write "$(amended)"
	;;
keep)
	systemctl --quiet is-active muster-dns.service || exit 0
	# systemd reports no change while this runs, so check again after each write.
	for _ in 1 2 3 4 5; do
		write "$(amended)"
		add_link "$2"
		sleep 0.5
		differs "$(amended)" || break
	done
	;;
remove)
	[ ! -e "/proc/sys/net/ipv4/conf/$link" ] || ip link delete dev "$link"
	write "$(original)"
	;;
esac
