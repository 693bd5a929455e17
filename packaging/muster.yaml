name: muster
arch: ${ARCH}
version: ${VERSION}
version_schema: none
section: admin
maintainer: The maintainers of muster
license: Apache-2.0
description: |
  control plane, boot server and CLI of muster
  Manages servers from network boot to removal. Contains musterd (control plane),
  muster-booter (DHCP, TFTP and HTTP boot) and muster (command line).
  Run "muster init" to set them up.
depends: [systemd]
overrides:
  deb:
    depends: [systemd]
    recommends: [muster-host, kmod, mmdebstrap] # for muster init
rpm:
  buildhost: localhost # the default, this computer's name, is not reproducible
contents:
  - src: ${BIN}/musterd
    dst: /usr/bin/musterd
    expand: true
    file_info: {mode: 0755}
  - src: ${BIN}/muster-booter
    dst: /usr/bin/muster-booter
    expand: true
    file_info: {mode: 0755}
  - src: ${BIN}/muster
    dst: /usr/bin/muster
    expand: true
    file_info: {mode: 0755}
  - src: packaging/musterd.service
    dst: /usr/lib/systemd/system/musterd.service
    file_info: {mode: 0644}
  - src: packaging/muster-booter.service
    dst: /usr/lib/systemd/system/muster-booter.service
    file_info: {mode: 0644}
  - src: packaging/muster-booter@.service
    dst: /usr/lib/systemd/system/muster-booter@.service
    file_info: {mode: 0644}
  - src: packaging/muster-backup.service
    dst: /usr/lib/systemd/system/muster-backup.service
    file_info: {mode: 0644}
  - src: packaging/muster-backup.timer
    dst: /usr/lib/systemd/system/muster-backup.timer
    file_info: {mode: 0644}
  - src: packaging/muster.sysusers
    dst: /usr/lib/sysusers.d/muster.conf
    file_info: {mode: 0644}
  - src: packaging/musterd.env
    dst: /etc/muster/musterd.env
    type: config|noreplace
    file_info: {mode: 0640}
  - src: packaging/muster-booter.env
    dst: /etc/muster/muster-booter.env
    type: config|noreplace
    file_info: {mode: 0640}
  - src: packaging/bundle/embedded.yaml
    dst: /usr/share/muster-host/bundle/embedded.yaml
    file_info: {mode: 0644}
  - src: packaging/bundle/postgresql.yaml # by apt
    dst: /usr/share/muster-host/bundle/postgresql.yaml
    packager: deb
    file_info: {mode: 0644}
  - src: packaging/monitoring/alerts.yml
    dst: /usr/share/muster/alerts.yml
    file_info: {mode: 0644}
  - src: packaging/monitoring/dashboard.json
    dst: /usr/share/muster/dashboard.json
    file_info: {mode: 0644}
  - src: docs/reference/schemas/*.json
    dst: /usr/share/muster/schemas/
    file_info: {mode: 0644}
  - src: ${DOCS}/muster.gz
    dst: /usr/share/man/man1/muster.1.gz
    expand: true
    file_info: {mode: 0644}
  - src: ${DOCS}/musterd.gz
    dst: /usr/share/man/man8/musterd.8.gz
    expand: true
    file_info: {mode: 0644}
  - src: ${DOCS}/muster-booter.gz
    dst: /usr/share/man/man8/muster-booter.8.gz
    expand: true
    file_info: {mode: 0644}
  - src: ${DOCS}/completion.bash
    dst: /usr/share/bash-completion/completions/muster
    expand: true
    file_info: {mode: 0644}
  - src: ${DOCS}/completion.fish
    dst: /usr/share/fish/vendor_completions.d/muster.fish
    expand: true
    file_info: {mode: 0644}
  - src: ${DOCS}/completion.zsh
    dst: /usr/share/zsh/vendor-completions/_muster
    expand: true
    packager: deb
    file_info: {mode: 0644}
  - src: ${DOCS}/completion.zsh
    dst: /usr/share/zsh/site-functions/_muster
    expand: true
    packager: rpm
    file_info: {mode: 0644}
  - src: ${DOCS}/completion.zsh
    dst: /usr/share/zsh/site-functions/_muster
    expand: true
    packager: archlinux
    file_info: {mode: 0644}
  - src: ${DOCS}/LICENSE
    dst: /usr/share/licenses/muster/LICENSE
    expand: true
    file_info: {mode: 0644}
  - src: CHANGELOG.md
    dst: /usr/share/doc/muster/CHANGELOG.md
    file_info: {mode: 0644}
  - src: ${DOCS}/changelog.gz
    dst: /usr/share/doc/muster/changelog.gz
    expand: true
    packager: deb
    file_info: {mode: 0644}
  - src: packaging/copyright
    dst: /usr/share/doc/muster/copyright
    packager: deb
    file_info: {mode: 0644}
  - src: packaging/lintian-overrides
    dst: /usr/share/lintian/overrides/muster
    packager: deb
    file_info: {mode: 0644}
scripts:
  preinstall: packaging/muster.preinstall
  postinstall: packaging/muster.postinstall
  preremove: packaging/muster.preremove
  postremove: packaging/muster.postremove
