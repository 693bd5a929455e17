#!/bin/sh
# On the leader: promotes learners that have caught up, and evicts members that are
# no longer placed and have been unreachable or shut out for a minute.
# shellcheck source=/dev/null
. /etc/etcd/placement
export ETCDCTL_API=3
ctl="etcdctl --command-timeout=5s"
# The announcement of the last stop does not expire while the whole cluster is down.
until $ctl del "/muster/stopping/$PLACEMENT_ID" >/dev/null 2>&1; do sleep 1; done
mkdir -p /run/etcd-silent
while sleep 1; do
  status=$($ctl endpoint status --write-out=fields 2>/dev/null) || continue
  me=$(echo "$status" | sed -n 's/^"MemberID" : //p')
  [ "$me" = "$(echo "$status" | sed -n 's/^"Leader" : //p')" ] || continue
  $ctl member list | tr -d ' ' | while IFS=, read -r id state _ peer _ learner; do
    [ "$learner" != true ] || [ "$state" != started ] || $ctl member promote "$id" >/dev/null 2>&1
    address=${peer#http://}
    case ",$NODE_ADDRESS:2379,$(cat /etc/etcd/peers)," in *",${address%:*}:2379,"*) placed=yes ;; *) placed=no ;; esac
    silent=/run/etcd-silent/$id
    # Ask as etcd's user, because an expunged member may still answer others.
    if [ $placed = yes ] || setpriv --reuid=etcd etcdctl --command-timeout=5s --endpoints="${address%:*}:2379" endpoint status >/dev/null 2>&1; then
      rm -f "$silent"
    elif [ ! -e "$silent" ]; then
      touch "$silent"
    elif [ -n "$(find "$silent" -mmin +1)" ]; then
      $ctl member remove "$id" && rm -f "$silent"
    fi
  done
done
