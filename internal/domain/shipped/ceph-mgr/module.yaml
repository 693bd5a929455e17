# Two Ceph managers, of which one is active. Without one, no OSD can be evacuated or
# stopped.
module: ceph-mgr
asks: {cpu_millis: 100, memory_mib: 1024}
listens: [6800-7568/tcp, 9283/tcp]
place: {replicas: 2, minimum: 1}
after: [ceph-mon]
needs: {service_manager: systemd, package_manager: apt}
generate_secrets: [ceph_key]
values: {ceph_options: ""} # more lines for the daemon's ceph.conf
health:
  command: [sh, /etc/ceph/muster-mgr/mgr.sh, health]
  ok_to_stop: [sh, /etc/ceph/muster-mgr/mgr.sh, ok_to_stop]
hand_over:
  forget: [sh, /etc/ceph/muster-mgr/mgr.sh, forget]
resources:
- package: {name: ceph-mgr}
- package: {name: ceph-base} # see ceph-mon
- package: {name: jq}
- package: {name: socat}
- directory: {path: /etc/ceph/muster-mgr}
  after: ["package:ceph-mgr"]
- file: {path: /etc/ceph/muster-mgr/common.sh, source: ../ceph-mon/common.sh}
- file: {path: /etc/ceph/muster-mgr/mgr.sh, source: mgr.sh}
- directory: {path: /etc/ceph/muster-mgr/python}
- file:
    path: /etc/ceph/muster-mgr/python/bcrypt.py
    content: |
      # Every manager module imports bcrypt, but Debian 13's cannot be loaded more than once in a
      # process. This hides it. Only the dashboard would call it.
- file: {path: /etc/ceph/muster-mgr/secret, template: "{{ node_secret_ceph_key }}", secret: true}
- file:
    path: /etc/ceph/muster-mgr/settings
    template: |
      placement_id={{ placement.id }}
      placement_name={{ placement.name }}
      monitors={{ module.ceph-mon.addresses }}
- file:
    path: /etc/ceph/muster-mgr/ceph.conf
    template: |
      [global]
      public_addr = {{ node.address }}
      # Loading a module takes time even if it is off, and restful cannot be loaded at all.
      mgr_disabled_modules = influx insights localpool mirroring nfs osd_perf_query osd_support restful selftest snap_schedule stats telegraf test_orchestrator zabbix
      # At every start, Debian 13's manager would record a crash for each module without NOTIFY_TYPES.
      crash_dir = /dev/null
      {{ values.ceph_options }}
- file:
    path: /etc/systemd/system/muster-ceph-mgr.service
    content: |
      [Unit]
      Description=Ceph manager
      Wants=network-online.target
      After=network-online.target time-sync.target
      StartLimitIntervalSec=0
      [Service]
      Type=exec
      Environment=PYTHONPATH=/etc/ceph/muster-mgr/python PYTHONDONTWRITEBYTECODE=1
      ExecStart=/bin/sh /etc/ceph/muster-mgr/mgr.sh run
      ExecStopPost=-/bin/sh /etc/ceph/muster-mgr/mgr.sh stopped
      Restart=always
      RestartSec=5
      LimitNOFILE=1048576
      TasksMax=infinity
      ProtectHome=true
      [Install]
      WantedBy=multi-user.target
- service:
    name: muster-ceph-mgr
    restart_on:
    - file:/etc/systemd/system/muster-ceph-mgr.service
    - file:/etc/ceph/muster-mgr/ceph.conf
    - package:ceph-mgr
  after:
  - package:ceph-base
  - package:jq
  - package:socat
  - file:/etc/ceph/muster-mgr/common.sh
  - file:/etc/ceph/muster-mgr/mgr.sh
  - file:/etc/ceph/muster-mgr/python/bcrypt.py
  - file:/etc/ceph/muster-mgr/secret
  - file:/etc/ceph/muster-mgr/settings
