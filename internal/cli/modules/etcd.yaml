# Three members of etcd, of which two decide. The first one begins alone; each other
# joins as a learner, counts once it has caught up, and is up only then. A member that
# is told to go leaves the cluster, and so does one that is placed no longer once it has
# been silent for a minute. To move or update one it takes one more node than there are
# members. If the first is lost before another has joined, none begins: remove the
# module, and add it again. If all are lost at once, they begin again with nothing. There
# is no password and no TLS: keep ports 2379 and 2380 on a network of the fleet's own.
module: etcd
place: {replicas: 3, minimum: 2}
moves: surge
needs: {service_manager: systemd, package_manager: apt}
ports: {from: 2379, to: 2379}
health: {path: /health, caught_up: /health} # it reads what a majority agrees on
resources:
- directory: {path: /etc/etcd}
- file: {path: /etc/etcd/peers, template: "{{ peers.endpoints }}\n"}
- file:
    path: /etc/etcd/start
    template: |
      #!/bin/sh
      # Starts the member; one without data joins the others first.
      set -eu
      name={{ placement.name }}-{{ placement.id }} url=http://{{ node.address }}:2380
      data=/var/lib/etcd/{{ placement.id }}
      while [ -e /run/etcd-left-{{ placement.id }} ]; do sleep 1; done # it has left, until it is kept again

      # members prints who is in the cluster, as a peer says that a majority agrees with.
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
        rm -rf "$data" # the others let it go
      fi
      if [ ! -d "$data/member" ]; then
        until members; do
          if [ {{ placement.first }} = yes ]; then break; fi
          sleep 1
        done
        if [ -n "${all:-}" ]; then
          # Who was at this address before has no data any more. Nobody joins while a
          # member is silent: it is let go after a minute.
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
      # Where the leader is: counts who has caught up, and lets go of whoever is placed
      # no longer and has been silent for a minute.
      export ETCDCTL_API=3
      ctl="etcdctl --command-timeout=5s"
      rm -f /run/etcd-left-{{ placement.id }}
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
      # Leaves the cluster when it is stopped for good, which a restart of the machine
      # is not: one fewer of whom a majority must be there.
      [ "$(systemctl is-system-running)" != stopping ] || exit 0
      touch /run/etcd-left-{{ placement.id }}
      export ETCDCTL_API=3
      ctl="etcdctl --command-timeout=20s --endpoints=$(cat /etc/etcd/peers)"
      id=$($ctl member list | grep -F "http://{{ node.address }}:2380," | cut -d , -f 1)
      [ -z "$id" ] || $ctl member remove "$id"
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
      Restart=always
      RestartSec=1
- file:
    path: /etc/systemd/system/etcd-keep.service
    content: |
      [Unit]
      Description=Members of etcd as they are placed
      After=etcd.service
      StartLimitIntervalSec=0
      [Service]
      ExecStart=/bin/sh /etc/etcd/keep
      ExecStop=/bin/sh /etc/etcd/leave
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
