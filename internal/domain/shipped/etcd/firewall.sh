#!/bin/bash
# Limits etcd to known addresses. Revoking a certificate ends no open connection, and only servers
# check for it. These rules apply to every packet, and on both sides.
#
#   firewall server|client FILE [watch]
#
# A server accepts only the addresses in FILE, and a client uses only the servers in it. With
# "watch", the rules follow changes to FILE, and return after a flush.
set -euf
PATH=$PATH:/usr/sbin
role=$1 file=$2
table="inet muster_etcd_$role"

admit() {
  case $1 in *:*) family=ip6 ;; *) family=ip ;; esac
  echo "add rule $table incoming $family saddr $1 accept"
  echo "add rule $table outgoing $family daddr $1 accept"
}

rules() {
  echo "add table $table"
  echo "add chain $table input { type filter hook input priority filter; }"
  echo "add chain $table output { type filter hook output priority filter; }"
  echo "add chain $table incoming"
  echo "add chain $table outgoing"
  echo "flush table $table"
  if [ "$role" = server ]; then
    echo "add rule $table input iif != lo tcp dport { 2379, 2380 } jump incoming"
    # A member also receives messages over the connections that it opens to its peers.
    echo "add rule $table output oif != lo meta skuid etcd meta l4proto tcp jump outgoing"
  else
    # A removed member could otherwise keep answering, with a configuration of its choice.
    echo "add rule $table output oif != lo meta skuid postgres tcp dport 2379 jump outgoing"
  fi
  for address in $(tr , ' ' <"$file"); do admit "$address"; done
  echo "add rule $table incoming meta l4proto tcp reject with tcp reset"
  echo "add rule $table outgoing meta l4proto tcp reject with tcp reset"
}

# The lock keeps an older list from replacing a newer one.
apply() {
  if ! error=$({ flock 9 && [ -r "$file" ] && text=$(rules) && echo "$text" | nft -f - 2>&1; } 9<"$0"); then
    echo "cannot apply the firewall for etcd; check that nftables works on this node: $(echo "$error" | head -n 1)" >&2
    return 1
  fi
}

if [ "${3:-}" != watch ]; then
  apply
  exit
fi
# This starts no program while nothing changes. The rare check covers an event that was missed.
exec 3< <(nft monitor tables)
for ((tick = 1; ; tick++)); do
  now=$(<"$file")
  if [ "$now" != "${applied-?}" ] || { ((tick % 60 == 5)) && ! nft "list table $table" >/dev/null 2>&1; }; then
    if apply; then applied=$now; fi
  fi
  if read -r -t 1 -u 3 event; then
    [[ $event != "delete table $table"* ]] || unset applied
  elif [ $? -le 128 ]; then # the monitor has ended
    sleep 1
    exec 3< <(nft monitor tables)
    unset applied
  fi
done
