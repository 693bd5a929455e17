# A Ceph OSD on each adopted disk. Copies go to different nodes, or to different racks
# once every node with an OSD has a rack label and there are three racks. A disk or node
# is removed only after Ceph has rebuilt its data elsewhere, and a node reboots only while
# all data has all its copies. An expunged disk is rebuilt at once.
module: ceph-osd
asks: {cpu_millis: 500, memory_mib: 4096}
listens: [6800-7568/tcp]
place: {each_disk: true}
after: [ceph-mon, ceph-mgr]
needs: {service_manager: systemd, package_manager: apt}
generate_secrets: [ceph_key]
values: {ceph_options: ""} # more lines for the daemon's ceph.conf
health:
  command: [sh, "/etc/ceph/muster-osd-{{ disk.id }}/osd.sh", health]
  ok_to_stop: [sh, "/etc/ceph/muster-osd-{{ disk.id }}/osd.sh", ok_to_stop]
hand_over:
  evacuate: [sh, "/etc/ceph/muster-osd-{{ disk.id }}/osd.sh", evacuate]
  cancel: [sh, "/etc/ceph/muster-osd-{{ disk.id }}/osd.sh", cancel]
  forget: [sh, "/etc/ceph/muster-osd-{{ disk.id }}/osd.sh", forget]
resources:
- package: {name: ceph-osd}
- package: {name: iproute2}
- package: {name: jq}
- package: {name: socat}
- package: {name: ceph-volume}
- disk: {id: "{{ disk.id }}", identity: "{{ disk.identity }}", path: "/srv/ceph/{{ disk.id }}", filesystem: bluestore}
- directory: {path: "/etc/ceph/muster-osd-{{ disk.id }}"}
  after: ["package:ceph-osd"]
- file: {path: "/etc/ceph/muster-osd-{{ disk.id }}/common.sh", source: ../ceph-mon/common.sh}
- file: {path: "/etc/ceph/muster-osd-{{ disk.id }}/osd.sh", source: osd.sh}
- file: {path: "/etc/ceph/muster-osd-{{ disk.id }}/cluster.jq", source: cluster.jq}
- file: {path: "/etc/ceph/muster-osd-{{ disk.id }}/secret", template: "{{ node_secret_ceph_key }}", secret: true}
- file:
    path: "/etc/ceph/muster-osd-{{ disk.id }}/settings"
    template: |
      placement_id={{ placement.id }}
      disk={{ disk.id }}
      node={{ node.id }}
      hostname={{ node.hostname }}
      rack={{ node.labels.rack | default "" }}
      monitors={{ module.ceph-mon.addresses }}
- file:
    path: "/etc/ceph/muster-osd-{{ disk.id }}/ceph.conf"
    template: |
      [global]
      public_addr = {{ node.address }}
      osd_crush_update_on_start = false
      {{ values.ceph_options }}
- file:
    path: "/etc/systemd/system/muster-ceph-osd-{{ disk.id }}.service"
    template: |
      [Unit]
      Description=Ceph OSD on disk {{ disk.id }}
      Wants=network-online.target
      After=network-online.target time-sync.target
      StartLimitIntervalSec=0
      [Service]
      Type=exec
      ExecStart=/bin/sh /etc/ceph/muster-osd-{{ disk.id }}/osd.sh run
      ExecStop=-/bin/sh /etc/ceph/muster-osd-{{ disk.id }}/osd.sh stopping
      Restart=always
      RestartSec=5
      LimitNOFILE=1048576
      TasksMax=infinity
      ProtectHome=true
      PrivateMounts=true
      TemporaryFileSystem=/var/lib/ceph/osd:mode=755
      [Install]
      WantedBy=multi-user.target
- service:
    name: "muster-ceph-osd-{{ disk.id }}"
    restart_on:
    - "file:/etc/systemd/system/muster-ceph-osd-{{ disk.id }}.service"
    - "file:/etc/ceph/muster-osd-{{ disk.id }}/ceph.conf"
    - "file:/etc/ceph/muster-osd-{{ disk.id }}/common.sh"
    - "file:/etc/ceph/muster-osd-{{ disk.id }}/osd.sh"
    - package:ceph-osd
  after:
  - package:ceph-volume
  - package:iproute2
  - package:jq
  - package:socat
  - "disk:/srv/ceph/{{ disk.id }}"
  - "file:/etc/ceph/muster-osd-{{ disk.id }}/cluster.jq"
  - "file:/etc/ceph/muster-osd-{{ disk.id }}/secret"
  - "file:/etc/ceph/muster-osd-{{ disk.id }}/settings"
