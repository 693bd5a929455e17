module: build-vm
version: 1
place: {replicas: 1, where: {role: compute}}
moves: live
rollout: {min_healthy: 0s, deadline: 30s}
resources:
- vm:
    name: "{{ placement.name }}"
    cpus: 8
    memory_mib: 16384
    bridge: br0
    disks: [{name: root, size_mib: 40960}]
