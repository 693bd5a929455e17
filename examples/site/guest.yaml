# A virtual machine with its disk on Ceph. It migrates when its node is drained, and starts on
# another node if its own is lost.
#
# Replace the URL and the hash with those of a cloud image, and the placeholder with your key.
module: guest
place: {replicas: 1}
moves: live
after: [ceph-client]
resources:
- directory: {path: /etc/muster-vm}
- file:
    path: "/etc/muster-vm/{{ placement.name }}.user-data"
    mode: "0600"
    content: |
      #cloud-config
      ssh_authorized_keys: [REPLACE-WITH-YOUR-PUBLIC-KEY]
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
      ceph: {pool: rbd, image: "{{ placement.name }}", keyring: /etc/ceph/ceph.keyring}
  after: ["file:/etc/muster-vm/{{ placement.name }}.user-data"]
