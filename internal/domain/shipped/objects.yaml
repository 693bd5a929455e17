# An object store on each disk outside its node's pool: a file system mounted under
# the disk's ID, a directory on it, and an HTTP server for that directory on its own
# port.
module: objects
place: {each_disk: true}
needs: {service_manager: systemd, package_manager: apt}
ports: {from: 20000, to: 20063}
health: {path: /owner}
resources:
- package: {name: busybox}
- package: {name: xfsprogs}
- disk:
    id: "{{ disk.id }}"
    identity: "{{ disk.identity }}"
    path: "/srv/disks/{{ disk.id }}"
    filesystem: xfs
  after: ["package:xfsprogs"]
- directory: {path: "/srv/disks/{{ disk.id }}/objects"}
- file:
    path: "/srv/disks/{{ disk.id }}/objects/owner"
    template: "{{ placement.name }}\n"
- file:
    path: "/etc/systemd/system/objects-{{ disk.id }}.service"
    template: |
      [Unit]
      Description=Objects on disk {{ disk.id }}
      RequiresMountsFor=/srv/disks/{{ disk.id }}
      StartLimitIntervalSec=0
      [Service]
      ExecStart=/bin/busybox httpd -f -p {{ placement.port }} -h /srv/disks/{{ disk.id }}/objects
      Restart=on-failure
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- service:
    name: "objects-{{ disk.id }}"
    restart_on: ["file:/etc/systemd/system/objects-{{ disk.id }}.service"]
  after: ["package:busybox", "disk:/srv/disks/{{ disk.id }}", "file:/srv/disks/{{ disk.id }}/objects/owner"]
