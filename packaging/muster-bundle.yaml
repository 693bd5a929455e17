name: muster-bundle
arch: ${ARCH}
version: ${VERSION}
version_schema: none
section: admin
maintainer: The maintainers of muster
license: Apache-2.0
description: |
  Offline installer for the muster control plane
  Lets "muster-host reconcile" install a control plane on an unenrolled machine
  without network access. The machine can then enroll like any other.
depends: [muster-host]
contents:
  - src: ${BIN}/musterd
    dst: /usr/share/muster-host/bundle/musterd
    expand: true
    file_info: {mode: 0755}
  - src: ${BIN}/muster-booter
    dst: /usr/share/muster-host/bundle/muster-booter
    expand: true
    file_info: {mode: 0755}
  - src: ${BIN}/muster
    dst: /usr/share/muster-host/bundle/muster
    expand: true
    file_info: {mode: 0755}
  - src: packaging/musterd.service
    dst: /usr/share/muster-host/bundle/musterd.service
    file_info: {mode: 0644}
  - src: packaging/muster-booter.service
    dst: /usr/share/muster-host/bundle/muster-booter.service
    file_info: {mode: 0644}
  - src: packaging/muster.sysusers
    dst: /usr/share/muster-host/bundle/muster.sysusers
    file_info: {mode: 0644}
  - src: packaging/bundle/embedded.yaml
    dst: /usr/share/muster-host/bundle/embedded.yaml
    file_info: {mode: 0644}
  - src: packaging/bundle/postgresql.yaml # by apt
    dst: /usr/share/muster-host/bundle/postgresql.yaml
    packager: deb
    file_info: {mode: 0644}
  - src: LICENSE
    dst: /usr/share/doc/muster-bundle/copyright
    file_info: {mode: 0644}
