#!/bin/sh
# Runs one member of etcd, and answers muster's commands about it.
set -eu
if [ "$(id -u)" = 0 ]; then
  [ "$1" != health ] || bash /etc/etcd/firewall server /etc/etcd/admitted
  exec setpriv --reuid=etcd --regid=etcd --clear-groups sh "$0" "$@"
fi
# shellcheck source=/dev/null
. /etc/etcd/env
name=$PLACEMENT_NAME-$PLACEMENT_ID url=https://$NODE_ADDRESS:2380
data=/var/lib/etcd/$PLACEMENT_ID
force=/var/lib/etcd/force-new-cluster
quota=2147483648
guide="see docs/how-to/run-etcd.md"

fail() {
  echo "$*" >&2
  exit 1
}

# at runs etcdctl on another member.
at() {
  endpoint=$1
  shift
  ETCDCTL_ENDPOINTS=$endpoint etcdctl "$@"
}

# serves succeeds if a member can read through a quorum. A learner cannot.
serves() { at "$1" get / >/dev/null 2>&1; }

# members prints a line for each member: ID,STATUS,NAME,PEER_URL,CLIENT_URL,IS_LEARNER.
members() { list=$(at "$1" member list) && echo "$list" | tr -d ' '; }

# find_peer sets $peer to another member that serves, $all to its members, and $me to this one's ID there.
find_peer() {
  for peer in $(tr , ' ' </etc/etcd/peers); do
    if serves "https://$peer" && all=$(members "https://$peer" 2>/dev/null); then
      peer=https://$peer me=$(echo "$all" | grep -F ",$url," | cut -d , -f 1)
      return
    fi
  done
  return 1
}

# wait_for pauses, and tells the health check why.
wait_for() {
  echo "$*" >/run/etcd/waiting
  sleep 1
}

# has_log succeeds if etcd would resume from the directory. A start that fails leaves a directory without a log.
has_log() { ls "$data"/member/wal/*.wal >/dev/null 2>&1; }

# reaches_peer_port succeeds if $peer accepts a connection on the port for members.
reaches_peer_port() { timeout 5 bash -c ": </dev/tcp/$(echo "${peer%:*}" | sed 's|.*/||' | tr -d '[]')/2380" 2>/dev/null; }

# join adds this member as a learner, so that it does not count toward the quorum until it has the data.
join() {
  while :; do
    if [ -e "$data.leaving" ]; then
      wait_for "it has left the cluster"
    elif find_peer; then
      touch "$data.joined"
      if ! reaches_peer_port; then
        wait_for "it cannot join, because it cannot connect to ${peer%:*}:2380; open that port between the members"
        continue
      fi
      [ -z "$me" ] || at "$peer" member remove "$me" || : # a previous member, whose data is gone
      if added=$(at "$peer" member add "$name" --learner --peer-urls="$url" 2>&1); then
        cluster=$(echo "$added" | sed -n 's/^ETCD_INITIAL_CLUSTER="\(.*\)"$/\1/p')
        rm -rf "$data/member" # what a failed start has left
        return
      fi
      wait_for "it cannot join while a member is down or another is joining: $(echo "$added" | tail -n 1)"
    elif [ "$FIRST" = yes ] && [ ! -e "$data.joined" ]; then
      state=new
      return
    else
      wait_for "it cannot join, because no other member has a quorum; if no member has data, remove the module, release its data and add it again"
    fi
  done
}

promote() {
  while sleep 1 && ! serves "$ETCDCTL_ENDPOINTS"; do
    if find_peer && echo "$all" | grep -q "^$me,started,.*,true\$"; then at "$peer" member promote "$me" || :; fi
  done
}

run() {
  until [ -e "$TLS/identity.pem" ]; do wait_for "it has no certificate; read the log of etcd-certificate"; done
  cluster=$name=$url state=existing alone=false
  if [ -e $force ]; then
    rm $force
    alone=true
  elif [ -d "$data/member" ] && find_peer && [ -z "$me" ]; then
    touch "$data.joined" # a cluster exists, so never start another
    # An expunge also removes a member. Such a node gets no new list, and must not add itself again.
    until [ -e "$data.leaving" ] || [ -n "$(find "$TLS/crl.pem" -newer "$data.joined")" ]; do
      wait_for "it has left the cluster, and joins again only once the control plane has confirmed its node"
    done
    rm -rf "$data"
  fi
  has_log || join
  rm -f /run/etcd/waiting
  cp "$TLS/ca.pem" /run/etcd/ca.pem # etcd reads it only once; see warnings
  (promote &)
  unset ETCD_NAME ETCD_DATA_DIR
  # Defragmenting blocks a member, so it happens only at a start, which the disruption budget has allowed.
  exec etcd --name="$name" --data-dir="$data" --initial-cluster="$cluster" --initial-cluster-state="$state" \
    --force-new-cluster=$alone --heartbeat-interval=500 --election-timeout=5000 --snapshot-count=10000 \
    --quota-backend-bytes=$quota --auto-compaction-mode=periodic --auto-compaction-retention=1h \
    --experimental-bootstrap-defrag-threshold-megabytes=100 --experimental-compact-hash-check-enabled \
    --initial-advertise-peer-urls="$url" --listen-peer-urls=https://0.0.0.0:2380 \
    --advertise-client-urls="$ETCDCTL_ENDPOINTS" --listen-client-urls=https://0.0.0.0:2379 \
    --listen-metrics-urls=http://0.0.0.0:2381 --tls-min-version=TLS1.3 \
    --cert-file="$TLS/identity.pem" --key-file="$TLS/identity.pem" \
    --client-cert-auth --trusted-ca-file=/run/etcd/ca.pem --client-crl-file="$TLS/crl.pem" \
    --peer-cert-file="$TLS/identity.pem" --peer-key-file="$TLS/identity.pem" --peer-cert-allowed-cn="$MODULE" \
    --peer-client-cert-auth --peer-trusted-ca-file=/run/etcd/ca.pem --peer-crl-file="$TLS/crl.pem"
}

health() {
  [ ! -e /run/etcd/waiting ] || fail "$(cat /run/etcd/waiting)"
  serves "$ETCDCTL_ENDPOINTS" || fail "it cannot read through a quorum"
}

# ok_to_stop requires that the other members are a quorum. A stopped member still counts toward its size.
ok_to_stop() {
  if [ -e "$data.leaving" ] && find_peer && [ -z "$me" ]; then return; fi
  voters=$(members "$ETCDCTL_ENDPOINTS" | grep ',false$') || fail "cannot list the members"
  size=$(echo "$voters" | wc -l) others=0
  for other in $(echo "$voters" | grep -vF ",$url," | cut -d , -f 5); do
    if serves "$other"; then others=$((others + 1)); fi
  done
  [ "$size" = 1 ] || [ $others -gt $((size / 2)) ] || fail "only $others of $size members would be left, which is no quorum"
}

# evacuate leaves the cluster while this member still runs, because the removal may need its vote.
evacuate() {
  find_peer || fail "no other member has a quorum"
  touch "$data.leaving"
  [ -n "$me" ] || return 0
  # This avoids an election. It fails unless this member is the leader.
  etcdctl move-leader "$(echo "$all" | grep -F ",$peer," | cut -d , -f 1)" >/dev/null 2>&1 || :
  at "$peer" member remove "$me"
}

cancel() { rm -f "$data.leaving"; }

# A member that has never started has no name.
forget() {
  serves "$ETCDCTL_ENDPOINTS" || fail "etcd has no quorum; $guide"
  all=$(members "$ETCDCTL_ENDPOINTS")
  for id in $(echo "$all" | grep -F -e "-$MUSTER_GONE_ID," -e ",unstarted,,https://$MUSTER_GONE_ADDRESS:2380," | cut -d , -f 1); do
    etcdctl member remove "$id"
  done
}

warnings() {
  if [ -n "$(find "$TLS" -name crl.pem -mmin +60)" ]; then
    echo "warning CERTIFICATE_STALE certificates and revocations have not been refreshed for an hour; read the log of etcd-certificate"
  fi
  [ ! -e /run/etcd/waiting ] || return 0
  if grep -qvxFf "$TLS/ca.pem" /run/etcd/ca.pem; then
    echo "warning RETIRED_CA a member trusts a retired CA until it restarts; run: muster module restart $PLACEMENT_NAME"
  fi
  status=$(etcdctl endpoint status --write-out=fields 2>/dev/null) || fail "etcd does not answer"
  case $status in *'"Leader" : 0'*) echo "error NO_LEADER etcd has no leader; start the other members, or $guide" ;; esac
  case $status in *CORRUPT*) echo "error CORRUPT a member's data differs from the others', and etcd refuses writes; $guide" ;; esac
  size=$(echo "$status" | sed -n 's/^"DBSize" : //p')
  case $status in
  *NOSPACE*) echo "error NOSPACE etcd has reached its quota, and refuses writes; $guide" ;;
  *) [ "$size" -lt $((quota * 4 / 5)) ] || echo "warning QUOTA etcd uses over 80% of its quota; $guide" ;;
  esac
}

"$1"
