#!/bin/sh
# Runs this node's end of the overlay.
# Usage: tunnel.sh run | reload | remove
set -eu

link=muster-wg
table=muster_wireguard
key=/var/lib/muster-host/wireguard.conf # written by the agent
peers=/etc/muster-wireguard/peers.conf
loaded=$RUNTIME_DIRECTORY/peers.conf # the peers that the link was last given
case $OVERLAY_NETWORK in
*:*) family=ip6 version=-6 ;;
*) family=ip version=-4 ;;
esac

has_link() { [ -e "/sys/class/net/$link" ]; }

# The route also goes if the link is deleted or set down, or loses its address.
has_route() { [ -n "$(ip "$version" route show exact "$OVERLAY_NETWORK" dev "$link" 2>/dev/null)" ]; }

create_link() {
	ip link add name "$link" type wireguard 2>/dev/null && return
	echo "the kernel has no WireGuard driver; using wireguard-go"
	# Debian 12 names the program wireguard. It returns once the link exists.
	"$(command -v wireguard-go || command -v wireguard)" "$link"
}

# The overlay's route and rules would cut the node off from a network that it already uses,
# and perhaps from the control plane. A wider route counts only if it is that of the node's own subnet.
check_unused() {
	used=$(ip "$version" route show table all root "$OVERLAY_NETWORK" &&
		ip "$version" route show match "$OVERLAY_NETWORK" proto kernel &&
		ss -Htn state established "dst [$OVERLAY_NETWORK] and not src [$OVERLAY_NETWORK]")
	[ -n "$used" ] || return 0
	echo "cannot start the overlay: this node already uses $OVERLAY_NETWORK; remove the module, and add it with another network" >&2
	echo "$used" >&2
	exit 1
}

# Linux accepts a packet for any of its addresses on any link. Without these rules, a machine on
# the same segment could reach the overlay address, or pose as a peer, without a key.
add_rules() {
	nft -f - <<-EOF
		table inet $table
		delete table inet $table
		table inet $table {
			chain prerouting {
				type filter hook prerouting priority raw
				iifname { "lo", "$link" } accept
				$family saddr $OVERLAY_NETWORK drop
				$family daddr $OVERLAY_ADDRESS drop
			}
		}
	EOF
}

# The link keeps its key for as long as the peers know the node by it, even if the agent has a new one.
interface_section() {
	if grep -qxF "# This node is $(wg show "$link" public-key)" "$peers"; then
		printf '[Interface]\nPrivateKey = %s\n' "$(wg show "$link" private-key)"
	else
		cat "$key"
	fi
}

# peer_sections prints the list $1 so that a node behind NAT stays reachable. Its keepalives hold the router's
# mapping open, and show the peers its outside address. An endpoint that has not changed is left out,
# because it would replace that address.
peer_sections() {
	printf '%s\n' "$1" | awk -v loaded="$loaded" '
		$1 == "PublicKey" { key = $3 }
		FILENAME == loaded { if ($1 == "Endpoint") earlier[key] = $3; next }
		$1 == "Endpoint" && earlier[key] == $3 { next }
		{ print }
		$1 == "PublicKey" { print "PersistentKeepalive = 25" }' "$loaded" -
}

# syncconf changes only what differs, so the other tunnels keep their sessions.
load_peers() {
	list=$(cat "$peers")
	config=$(interface_section && echo "ListenPort = $OVERLAY_PORT" && peer_sections "$list")
	: >"$loaded" # after a failure, any peer may lack its endpoint
	printf '%s\n' "$config" | wg syncconf "$link" /dev/stdin
	printf '%s\n' "$list" >"$loaded"
}

case $1 in
run)
	check_unused
	add_rules
	create_link
	: >"$loaded"
	load_peers
	ip address add "$OVERLAY_ADDRESS/${OVERLAY_NETWORK#*/}" dev "$link"
	# Many networks carry less than 1500 bytes and drop fragments, which stalls every large transfer while ping
	# still works. This is the smallest MTU that IPv6 allows.
	ip link set dev "$link" mtu 1280 up
	systemd-notify --ready
	while sleep 2 && has_route; do
		nft list table inet "$table" >/dev/null 2>&1 || add_rules # as after "nft flush ruleset"
	done
	echo "$link or its route to $OVERLAY_NETWORK has disappeared; starting again" >&2
	exit 1
	;;
reload)
	load_peers
	;;
remove)
	! has_link || ip link delete dev "$link" || ! has_link # wireguard-go may be deleting it too
	printf 'table inet %s\ndelete table inet %s\n' "$table" "$table" | nft -f -
	;;
esac
