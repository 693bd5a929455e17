#!/bin/sh
# Starts the member. A member without data joins the cluster first.
# shellcheck source=/dev/null
. /etc/etcd/placement
set -eu
name=$PLACEMENT_NAME-$PLACEMENT_ID url=http://$NODE_ADDRESS:2380
data=/var/lib/etcd/$PLACEMENT_ID

# members sets $all to the member list of a peer that has quorum.
members() {
  for peer in $(tr , ' ' </etc/etcd/peers); do
    ctl="etcdctl --command-timeout=5s --endpoints=$peer"
    if $ctl get / >/dev/null 2>&1 && all=$($ctl member list 2>/dev/null); then return; fi
  done
  return 1
}

export ETCDCTL_API=3
cluster=$name=$url state=new
if [ -d "$data/member" ] && members && ! echo "$all" | grep -qF "$url,"; then
  touch "$data.left" # a cluster exists, so never start another
  rm -rf "$data"
fi
if [ ! -d "$data/member" ]; then
  until members; do
    if [ "$FIRST" = yes ] && [ ! -e "$data.left" ]; then break; fi
    sleep 1
  done
  if [ -n "${all:-}" ]; then
    # Remove any previous member at this address, whose data is gone. Joining fails
    # while a member is unreachable, so retry until that member is evicted.
    until
      old=$(echo "$all" | grep -F "$url," | cut -d , -f 1)
      [ -z "$old" ] || $ctl member remove "$old"
      added=$($ctl member add "$name" --learner --peer-urls="$url" | grep ^ETCD_INITIAL_CLUSTER=)
    do
      sleep 1
      members || :
    done
    eval "$added"
    cluster=$ETCD_INITIAL_CLUSTER state=existing
  fi
fi
unset ETCD_NAME ETCD_DATA_DIR ETCD_INITIAL_CLUSTER
exec etcd --name="$name" --data-dir="$data" --initial-cluster="$cluster" --initial-cluster-state="$state" \
  --heartbeat-interval=500 --election-timeout=5000 \
  --initial-advertise-peer-urls="$url" --listen-peer-urls=http://0.0.0.0:2380 \
  --advertise-client-urls="http://$NODE_ADDRESS:2379" --listen-client-urls=http://0.0.0.0:2379
