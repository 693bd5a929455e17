# A three-member etcd cluster with a quorum of two. The first member starts alone. The
# others join as learners, and are promoted and reported up once they have caught up. A
# member that is moved, drained or scaled away leaves the cluster before it stops. One
# that is lost and no longer placed is evicted after a minute. If the
# module is removed and restored, the cluster returns with its data. Moving or updating
# a member requires one spare node. If the first member is lost before another has
# joined, the cluster does not start: remove the module and add it again. If all members
# are lost at once, the cluster restarts empty. The module writes keys under /muster/.
# There is no authentication or TLS. Instead, nftables admits to ports 2379 and 2380 only
# the nodes that run this module or one that lists it in after, and the addresses or
# networks in the value etcd_clients. A member without these rules does not start.
module: etcd
asks: {cpu_millis: 250, memory_mib: 1024, disk_mib: 5120}
listens: [2380/tcp]
place: {replicas: 3, minimum: 2}
moves: surge
needs: {service_manager: systemd, package_manager: apt}
ports: {from: 2379, to: 2379}
health:
  path: /health # performs a quorum read
  caught_up: /health
  command: [sh, /etc/etcd/firewall, server, /etc/etcd/admitted] # fails if the rules cannot be applied
values: {etcd_clients: ""}
resources:
- package: {name: nftables}
- directory: {path: /etc/etcd}
- file: {path: /etc/etcd/admitted, template: "{{ admitted.addresses }}\n{{ values.etcd_clients }}\n"}
- file: {path: /etc/etcd/firewall, source: firewall.sh}
- file: {path: /etc/etcd/peers, template: "{{ peers.endpoints }}\n"}
- file:
    path: /etc/etcd/placement
    template: |
      PLACEMENT_NAME={{ placement.name }}
      PLACEMENT_ID={{ placement.id }}
      FIRST={{ placement.first }}
      NODE_ADDRESS={{ node.address }}
- file: {path: /etc/etcd/start, source: start.sh}
- file: {path: /etc/etcd/keep, source: keep.sh}
- file: {path: /etc/etcd/leave, source: leave.sh}
- directory: {path: /etc/systemd/system/etcd.service.d}
- file:
    path: /etc/systemd/system/etcd.service.d/muster.conf
    content: |
      [Unit]
      StartLimitIntervalSec=0
      [Service]
      Type=exec
      ExecStartPre=+/bin/sh /etc/etcd/firewall server /etc/etcd/admitted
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
- file:
    path: /etc/systemd/system/etcd-firewall.service
    content: |
      [Unit]
      Description=Keep etcd's firewall in sync with placements
      StartLimitIntervalSec=0
      [Service]
      ExecStart=/bin/sh /etc/etcd/firewall server /etc/etcd/admitted watch
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- package: {name: etcd-server}
- package: {name: etcd-client}
- service:
    name: etcd-firewall
  after: ["package:nftables", "package:etcd-server", "file:/etc/etcd/firewall", "file:/etc/etcd/admitted"]
- service:
    name: etcd
    restart_on: ["file:/etc/systemd/system/etcd.service.d/muster.conf"]
  after: ["package:etcd-server", "package:etcd-client", "service:etcd-firewall"]
- service:
    name: etcd-keep
  after: ["service:etcd"]
