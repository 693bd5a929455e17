# Three Ceph monitors. The first creates the cluster, its users and the pool rbd, which
# keeps three copies. A monitor that moves leaves the cluster after its replacement has
# joined, and an expunged one is removed from it. The ceph command works as root on the
# monitors' nodes.
module: ceph-mon
asks: {cpu_millis: 250, memory_mib: 2048, disk_mib: 5120}
listens: [3300/tcp, 6789/tcp]
place: {replicas: 3, minimum: 2}
needs: {service_manager: systemd, package_manager: apt}
generate_secrets: [ceph_key]
values: {ceph_options: ""} # more lines for the daemon's ceph.conf
health:
  command: [sh, /etc/ceph/muster-mon/mon.sh, health]
  ok_to_stop: [sh, /etc/ceph/muster-mon/mon.sh, ok_to_stop]
  warnings: [sh, /etc/ceph/muster-mon/mon.sh, warnings]
hand_over:
  evacuate: [sh, /etc/ceph/muster-mon/mon.sh, evacuate]
  cancel: [sh, /etc/ceph/muster-mon/mon.sh, cancel]
  forget: [sh, /etc/ceph/muster-mon/mon.sh, forget]
resources:
- package: {name: ceph-mon}
- package: {name: ceph-base} # has monmaptool and plugins, but Debian 13's ceph-mon does not depend on it
- package: {name: python3-rados}
- package: {name: iproute2}
- package: {name: jq}
- package: {name: socat}
- package: {name: ceph-common}
- file:
    path: /etc/ceph/ceph.conf # the same in ceph-mon and ceph-client
    template: |
      [global]
      mon_host = {{ module.ceph-mon.addresses }}
  after: ["package:ceph-common"]
- directory: {path: /etc/ceph/muster-mon}
  after: ["package:ceph-mon"]
- file: {path: /etc/ceph/muster-mon/common.sh, source: common.sh}
- file: {path: /etc/ceph/muster-mon/mon.sh, source: mon.sh}
- file: {path: /etc/ceph/muster-mon/users.py, source: users.py}
- file: {path: /etc/ceph/muster-mon/health.jq, source: health.jq}
- file: {path: /etc/ceph/muster-mon/secret, template: "{{ secret_ceph_key }}", secret: true}
- file: {path: /etc/ceph/muster-mon/admitted, template: "{{ admitted.placements }}\n"}
- file:
    path: /etc/ceph/muster-mon/settings
    template: |
      placement_id={{ placement.id }}
      placement_name={{ placement.name }}
      first={{ placement.first }}
      address={{ node.address }}
      peers={{ peers.addresses }}
      monitors={{ module.ceph-mon.addresses }}
- file:
    path: /etc/ceph/muster-mon/ceph.conf
    template: |
      [global]
      public_addr = {{ node.address }}
      auth_allow_insecure_global_id_reclaim = false
      mgr_initial_modules = prometheus
      mon_cluster_log_level = info
      {{ values.ceph_options }}
- file:
    path: /etc/systemd/system/muster-ceph-mon.service
    content: |
      [Unit]
      Description=Ceph monitor
      Wants=network-online.target
      After=network-online.target time-sync.target
      StartLimitIntervalSec=0
      [Service]
      Type=exec
      ExecStart=/bin/sh /etc/ceph/muster-mon/mon.sh run
      ExecStop=-/bin/sh /etc/ceph/muster-mon/mon.sh stopping
      Restart=always
      RestartSec=2
      LimitNOFILE=1048576
      TasksMax=infinity
      ProtectHome=true
      [Install]
      WantedBy=multi-user.target
- service:
    name: muster-ceph-mon
    restart_on:
    - file:/etc/systemd/system/muster-ceph-mon.service
    - file:/etc/ceph/muster-mon/ceph.conf
    - file:/etc/ceph/muster-mon/common.sh
    - file:/etc/ceph/muster-mon/mon.sh
    - file:/etc/ceph/muster-mon/users.py
    - package:ceph-mon
  after:
  - package:ceph-base
  - package:python3-rados
  - package:iproute2
  - package:jq
  - package:socat
  - file:/etc/ceph/muster-mon/settings
  - file:/etc/ceph/muster-mon/secret
  - file:/etc/ceph/muster-mon/admitted
