# Lets each node use block devices in the Ceph pool rbd. It installs the rbd command,
# /etc/ceph/ceph.conf, and the key of the user client.rbd, which can use nothing else.
module: ceph-client
asks: {cpu_millis: 10, memory_mib: 64}
place: {each_node: true}
after: [ceph-mon]
needs: {service_manager: systemd, package_manager: apt}
generate_secrets: [ceph_rbd_key]
resources:
- package: {name: ceph-common}
- file:
    path: /etc/ceph/ceph.conf # the same in ceph-mon and ceph-client
    template: |
      [global]
      mon_host = {{ module.ceph-mon.addresses }}
  after: ["package:ceph-common"]
- directory: {path: /etc/ceph/muster-client}
  after: ["package:ceph-common"]
- file: {path: /etc/ceph/muster-client/common.sh, source: ../ceph-mon/common.sh}
- file: {path: /etc/ceph/muster-client/keys.sh, source: keys.sh}
- file: {path: /etc/ceph/muster-client/rbd.secret, template: "{{ secret_ceph_rbd_key }}", secret: true}
- file:
    path: /etc/systemd/system/muster-ceph-client.service
    content: |
      [Unit]
      Description=Key of the Ceph user client.rbd
      [Service]
      Type=oneshot
      RemainAfterExit=yes
      ExecStart=/bin/sh /etc/ceph/muster-client/keys.sh write
      ExecStop=/bin/sh /etc/ceph/muster-client/keys.sh delete
      [Install]
      WantedBy=multi-user.target
- service:
    name: muster-ceph-client
    restart_on: ["file:/etc/ceph/muster-client/rbd.secret", "file:/etc/ceph/muster-client/keys.sh"]
  after: ["file:/etc/ceph/muster-client/common.sh", "file:/etc/systemd/system/muster-ceph-client.service"]
