name: muster-host
arch: ${ARCH}
version: ${VERSION}
version_schema: none
section: admin
maintainer: The maintainers of muster
license: Apache-2.0
description: |
  node agent of muster
  Applies the configuration that a muster control plane declares for this
  machine, and changes nothing else. It stays idle until the machine is
  enrolled.
overrides: # for encrypted data disks, and the health of ATA and SCSI disks
  deb:
    recommends: [cryptsetup-bin, smartmontools]
  rpm:
    recommends: [cryptsetup, smartmontools]
rpm:
  buildhost: localhost # the default, this computer's name, is not reproducible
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
  - src: ${DOCS}/muster-host.gz
    dst: /usr/share/man/man8/muster-host.8.gz
    expand: true
    file_info: {mode: 0644}
  - src: ${DOCS}/LICENSE
    dst: /usr/share/licenses/muster-host/LICENSE
    expand: true
    file_info: {mode: 0644}
  - src: CHANGELOG.md
    dst: /usr/share/doc/muster-host/CHANGELOG.md
    file_info: {mode: 0644}
  - src: ${DOCS}/changelog.gz
    dst: /usr/share/doc/muster-host/changelog.gz
    expand: true
    packager: deb
    file_info: {mode: 0644}
  - src: packaging/copyright
    dst: /usr/share/doc/muster-host/copyright
    packager: deb
    file_info: {mode: 0644}
  - src: packaging/lintian-overrides
    dst: /usr/share/lintian/overrides/muster-host
    packager: deb
    file_info: {mode: 0644}
scripts:
  postinstall: packaging/muster-host.postinstall
  preremove: packaging/muster-host.preremove
  postremove: packaging/muster-host.postremove
