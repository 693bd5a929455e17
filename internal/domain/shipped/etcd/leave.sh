#!/bin/sh
# Leaves the cluster, so that this member no longer counts toward the quorum. It runs
# while etcd still does, because the removal may need this member's vote. The member
# stays during a restart or a reboot, and if all members stop together.
# shellcheck source=/dev/null
. /etc/etcd/placement
[ "$(systemctl is-system-running)" != stopping ] || exit 0
systemctl list-jobs --no-legend etcd.service | grep -qw stop || exit 0
export ETCDCTL_API=3
ctl="etcdctl --command-timeout=5s"
me=$($ctl member list | grep -F "http://$NODE_ADDRESS:2380," | cut -d , -f 1)
[ -n "$me" ] || exit 0

# Announce the stop, and give the others time to announce theirs.
lease=$($ctl lease grant 20 | cut -d ' ' -f 2)
$ctl put --lease="$lease" "/muster/stopping/$PLACEMENT_ID" "$me" || exit 0
sleep 5

# etcd refuses a removal for some seconds after a member has connected.
for _ in 1 2 3 4 5; do
  stopping=$($ctl get --consistency=s --prefix --print-value-only /muster/stopping/) || exit 0
  staying=$($ctl member list | grep 'false$' | cut -d , -f 1 | grep -vxF -e "$me" -e "$stopping" | head -n 1) # not a learner
  [ -n "$staying" ] || exit 0
  $ctl move-leader "$staying" 2>/dev/null # avoids an election; fails unless this is the leader
  $ctl member remove "$me" && exit 0
  sleep 2
done
