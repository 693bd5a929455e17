name: muster-host
arch: ${ARCH}
version: ${VERSION}
version_schema: none
section: admin
maintainer: The maintainers of muster
license: Apache-2.0
description: |
  muster node agent
  Applies the configuration that a muster control plane declares for this machine,
  and changes nothing else. It stays idle until the machine is enrolled.
overrides: # for encrypted data disks, and the health of ATA and SCSI disks
  deb:
    recommends: [cryptsetup-bin, smartmontools]
  rpm:
    recommends: [cryptsetup, smartmontools]
contents:
  - src: ${BIN}/muster-host
    dst: /usr/bin/muster-host
    expand: true
    file_info: {mode: 0755}
  - src: packaging/muster-host.service
    dst: /usr/lib/systemd/system/muster-host.service
    file_info: {mode: 0644}
  - src: packaging/muster-host-rollback.service
    dst: /usr/lib/systemd/system/muster-host-rollback.service
    file_info: {mode: 0644}
  - src: packaging/muster-host-rollback.timer
    dst: /usr/lib/systemd/system/muster-host-rollback.timer
    file_info: {mode: 0644}
  - src: packaging/docker-proxy.conf
    dst: /usr/lib/systemd/system/docker.service.d/muster-proxy.conf
    file_info: {mode: 0644}
  - src: LICENSE
    dst: /usr/share/doc/muster-host/copyright
    file_info: {mode: 0644}
scripts:
  postinstall: packaging/muster-host.postinstall
  preremove: packaging/muster-host.preremove
  postremove: packaging/muster-host.postremove
