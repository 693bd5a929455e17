# Installs libvirt and QEMU on Debian 13 nodes with the label hypervisor=true, so that
# they can run virtual machines. It creates no bridge.
module: libvirt
asks: {cpu_millis: 50, memory_mib: 256}
base: true
place: {each_node: true, where: {hypervisor: "true"}}
needs: {arch: amd64, os: debian, os_version: "13", service_manager: systemd}
resources:
- package: {name: qemu-system-x86}
- package: {name: qemu-utils}
- package: {name: qemu-block-extra} # disks on Ceph
- package: {name: libvirt-daemon-log}
- package: {name: libvirt-daemon-driver-qemu}
- package: {name: libvirt-daemon-driver-secret}
- package: {name: libvirt-daemon}
- package: {name: libvirt-clients}
- service: {name: libvirtd.socket}
  after: ["package:libvirt-daemon"]
