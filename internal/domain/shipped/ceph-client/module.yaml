# Lets each node use block devices in the Ceph pool rbd. It installs the rbd command,
# /etc/ceph/ceph.conf, and the node's own Ceph user, which can use nothing else and ends
# when the node is expunged.
module: ceph-client
asks: {cpu_millis: 10, memory_mib: 64}
place: {each_node: true}
after: [ceph-mon]
needs: {service_manager: systemd, package_manager: apt}
generate_secrets: [ceph_key]
health:
  command: [sh, /etc/ceph/muster-client/keys.sh, health]
hand_over:
  forget: [sh, /etc/ceph/muster-client/keys.sh, forget]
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
- file: {path: /etc/ceph/muster-client/secret, template: "{{ node_secret_ceph_key }}", secret: true}
- file:
    path: /etc/ceph/muster-client/settings
    template: |
      node={{ node.id }}
      address={{ node.address }}
      monitors={{ module.ceph-mon.addresses }}
- file:
    path: /etc/systemd/system/muster-ceph-client.service
    content: |
      [Unit]
      Description=Key of this node's Ceph user
      [Service]
      Type=exec
      Restart=always
      RestartSec=5
      ExecStart=/bin/sh /etc/ceph/muster-client/keys.sh run
      ExecStop=/bin/sh /etc/ceph/muster-client/keys.sh stopping
      [Install]
      WantedBy=multi-user.target
- service:
    name: muster-ceph-client
    restart_on: ["file:/etc/ceph/muster-client/common.sh", "file:/etc/ceph/muster-client/keys.sh"]
  after: ["file:/etc/ceph/muster-client/secret", "file:/etc/ceph/muster-client/settings", "file:/etc/systemd/system/muster-ceph-client.service"]
