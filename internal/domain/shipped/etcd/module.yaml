# A three-member etcd cluster with a quorum of two, on Debian 13. It keeps an hour of history.
# A drained member stays a member. One that is moved or scaled away leaves the cluster before it
# stops, and an expunged one is removed from it. Moving or updating a member requires one spare
# node. Members and clients use mutual TLS, with certificates from muster. Only the nodes that run
# this module, or one that lists it in after, get one and pass its firewall. If the module is removed
# and restored, the cluster returns with its data. If the first member is lost before another has
# joined, the cluster does not start: remove the module and add it again. If all members are lost at
# once, the cluster restarts empty.
module: etcd
asks: {cpu_millis: 250, memory_mib: 1024, disk_mib: 5120}
listens: [2380/tcp, 2381/tcp]
place: {replicas: 3, minimum: 2}
moves: surge
needs: {service_manager: systemd, os: debian, os_version: "13"}
ports: {from: 2379, to: 2379}
health:
  command: [sh, /etc/etcd/member, health]
  ok_to_stop: [sh, /etc/etcd/member, ok_to_stop]
  warnings: [sh, /etc/etcd/member, warnings]
hand_over:
  evacuate: [sh, /etc/etcd/member, evacuate]
  cancel: [sh, /etc/etcd/member, cancel]
  forget: [sh, /etc/etcd/member, forget]
resources:
- package: {name: nftables}
- directory: {path: /etc/etcd}
- file: {path: /etc/etcd/admitted, template: "{{ admitted.addresses }}\n"}
- file: {path: /etc/etcd/firewall, source: firewall.sh}
- file: {path: /etc/etcd/peers, template: "{{ peers.endpoints }}\n"}
- file:
    path: /etc/etcd/env
    template: |
      MODULE={{ placement.module }}
      PLACEMENT_NAME={{ placement.name }}
      PLACEMENT_ID={{ placement.id }}
      FIRST={{ placement.first }}
      NODE_ADDRESS={{ node.address }}
      TLS=/var/lib/muster-certificates/etcd
      export ETCDCTL_ENDPOINTS=https://$NODE_ADDRESS:2379
      export ETCDCTL_CACERT=$TLS/ca.pem ETCDCTL_CERT=$TLS/identity.pem ETCDCTL_KEY=$TLS/identity.pem
- file: {path: /etc/etcd/member, source: member.sh}
- directory: {path: /etc/systemd/system/etcd.service.d}
- file:
    path: /etc/systemd/system/etcd.service.d/muster.conf
    content: |
      [Unit]
      StartLimitIntervalSec=0
      [Service]
      Type=exec
      RuntimeDirectory=etcd
      ExecStartPre=+/bin/bash /etc/etcd/firewall server /etc/etcd/admitted
      ExecStart=
      ExecStart=/bin/sh /etc/etcd/member run
      Restart=always
      RestartSec=1
      IOSchedulingPriority=0
- file:
    path: /etc/systemd/system/etcd-certificate.service
    template: |
      [Unit]
      Description=Keep etcd's certificate and revocations current
      StartLimitIntervalSec=0
      [Service]
      ExecStart=muster-host certificate --module {{ placement.module }} --placement {{ placement.id }} --group etcd /var/lib/muster-certificates/etcd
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
      ExecStart=/bin/bash /etc/etcd/firewall server /etc/etcd/admitted watch
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- package: {name: etcd-client}
- package: {name: etcd-server}
- service:
    name: etcd-firewall
  after: ["package:nftables", "package:etcd-server", "file:/etc/etcd/firewall", "file:/etc/etcd/admitted"]
- service:
    name: etcd-certificate
    restart_on: ["file:/etc/systemd/system/etcd-certificate.service"]
  after: ["package:etcd-server"]
- service:
    name: etcd
    restart_on: ["file:/etc/systemd/system/etcd.service.d/muster.conf"]
  after: ["package:etcd-server", "package:etcd-client", "service:etcd-firewall", "service:etcd-certificate"]
