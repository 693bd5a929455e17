# A virtual machine with a local disk, on the bridge br0. Drains, reboots and removals
# migrate it live. Its image is a placeholder: "muster module init NAME --vm URL" prints
# a copy with a real image.
module: vm
place: {replicas: 1}
moves: live
resources:
- directory: {path: /etc/muster-vm}
- file:
    path: "/etc/muster-vm/{{ placement.name }}.user-data"
    mode: "0600"
    content: |
      #cloud-config
      ssh_authorized_keys: []
- vm:
    name: "{{ placement.name }}"
    cpus: 1
    memory_mib: 1024
    bridge: br0
    user_data_file: "/etc/muster-vm/{{ placement.name }}.user-data"
    disks:
    - name: root
      size_mib: 8192
      url: https://images.example.net/debian-13-genericcloud-amd64.qcow2
      sha256: "0000000000000000000000000000000000000000000000000000000000000000"
  after: ["file:/etc/muster-vm/{{ placement.name }}.user-data"]
