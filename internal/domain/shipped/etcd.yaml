# A three-member etcd cluster with a quorum of two. The first member starts alone. The
# others join as learners, and are promoted and reported up once they have caught up. A
# member that is moved, drained or scaled away leaves the cluster before it stops. One
# that is lost and no longer placed is evicted after a minute without a response. If the
# module is removed and restored, the cluster returns with its data. Moving or updating
# a member requires one spare node. If the first member is lost before another has
# joined, the cluster does not start: remove the module and add it again. If all members
# are lost at once, the cluster restarts empty. The module writes keys under /muster/.
# There is no authentication or TLS, so keep ports 2379 and 2380 on a private network.
module: etcd
place: {replicas: 3, minimum: 2}
moves: surge
needs: {service_manager: systemd, package_manager: apt}
ports: {from: 2379, to: 2379}
health: {path: /health, caught_up: /health} # /health performs a quorum read
resources:
- directory: {path: /etc/etcd}
- file: {path: /etc/etcd/peers, template: "{{ peers.endpoints }}\n"}
- file:
    path: /etc/etcd/start
    template: |
      #!/bin/sh
      # Starts the member. A member without data joins the cluster first.
      set -eu
      name={{ placement.name }}-{{ placement.id }} url=http://{{ node.address }}:2380
      data=/var/lib/etcd/{{ placement.id }}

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
          if [ {{ placement.first }} = yes ] && [ ! -e "$data.left" ]; then break; fi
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
        --advertise-client-urls=http://{{ node.address }}:2379 --listen-client-urls=http://0.0.0.0:2379
- file:
    path: /etc/etcd/keep
    template: |
      #!/bin/sh
      # On the leader: promotes learners that have caught up, and evicts members that are
      # no longer placed and have been unreachable for a minute.
      export ETCDCTL_API=3
      ctl="etcdctl --command-timeout=5s"
      # The announcement of the last stop does not expire while the whole cluster is down.
      until $ctl del /muster/stopping/{{ placement.id }} >/dev/null 2>&1; do sleep 1; done
      mkdir -p /run/etcd-silent
      while sleep 1; do
        status=$($ctl endpoint status --write-out=fields 2>/dev/null) || continue
        me=$(echo "$status" | sed -n 's/^"MemberID" : //p')
        [ "$me" = "$(echo "$status" | sed -n 's/^"Leader" : //p')" ] || continue
        $ctl member list | tr -d ' ' | while IFS=, read -r id state name peer client learner; do
          [ "$learner" != true ] || [ "$state" != started ] || $ctl member promote "$id" >/dev/null 2>&1
          address=${peer#http://}
          case ",{{ node.address }}:2379,$(cat /etc/etcd/peers)," in *",${address%:*}:2379,"*) placed=yes ;; *) placed=no ;; esac
          silent=/run/etcd-silent/$id
          if [ $placed = yes ] || $ctl --endpoints="${address%:*}:2379" endpoint status >/dev/null 2>&1; then
            rm -f "$silent"
          elif [ ! -e "$silent" ]; then
            touch "$silent"
          elif [ -n "$(find "$silent" -mmin +1)" ]; then
            $ctl member remove "$id" && rm -f "$silent"
          fi
        done
      done
- file:
    path: /etc/etcd/leave
    template: |
      #!/bin/sh
      # Leaves the cluster, so that this member no longer counts toward the quorum. It runs
      # while etcd still does, because the removal may need this member's vote. The member
      # stays during a restart or a reboot, and if all members stop together.
      [ "$(systemctl is-system-running)" != stopping ] || exit 0
      systemctl list-jobs --no-legend etcd.service | grep -qw stop || exit 0
      export ETCDCTL_API=3
      ctl="etcdctl --command-timeout=5s"
      me=$($ctl member list | grep -F "http://{{ node.address }}:2380," | cut -d , -f 1)
      [ -n "$me" ] || exit 0

      # Announce the stop, and give the others time to announce theirs.
      lease=$($ctl lease grant 20 | cut -d ' ' -f 2)
      $ctl put --lease="$lease" /muster/stopping/{{ placement.id }} "$me" || exit 0
      sleep 5

      # etcd refuses a removal for some seconds after a member has connected.
      for attempt in 1 2 3 4 5; do
        stopping=$($ctl get --consistency=s --prefix --print-value-only /muster/stopping/) || exit 0
        staying=$($ctl member list | grep 'false$' | cut -d , -f 1 | grep -vxF -e "$me" -e "$stopping" | head -n 1) # not a learner
        [ -n "$staying" ] || exit 0
        $ctl move-leader "$staying" 2>/dev/null # avoids an election; fails unless this is the leader
        $ctl member remove "$me" && exit 0
        sleep 2
      done
- directory: {path: /etc/systemd/system/etcd.service.d}
- file:
    path: /etc/systemd/system/etcd.service.d/muster.conf
    content: |
      [Unit]
      StartLimitIntervalSec=0
      [Service]
      Type=exec
      ExecStart=
      ExecStart=/bin/sh /etc/etcd/start
      ExecStop=+/bin/sh /etc/etcd/leave
      Restart=always
      RestartSec=1
- file:
    path: /etc/systemd/system/etcd-keep.service
    content: |
      [Unit]
      Description=Keep etcd membership in sync with placements
      After=etcd.service
      StartLimitIntervalSec=0
      [Service]
      ExecStart=/bin/sh /etc/etcd/keep
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- package: {name: etcd-server}
- package: {name: etcd-client}
- service:
    name: etcd
    restart_on: ["file:/etc/systemd/system/etcd.service.d/muster.conf"]
  after: ["package:etcd-server", "package:etcd-client"]
- service:
    name: etcd-keep
  after: ["service:etcd"]
