module: orders-db
version: 1
place: {replicas: 3, spread: rack, minimum: 2, where: {role: storage}}
asks: {cpu_millis: 16000, memory_mib: 131072}
health: {port: 8008, path: /health, caught_up: /in-sync}
rollout: {min_healthy: 0s, deadline: 30s}
resources:
- directory: {path: "/srv/{{ placement.name }}", mode: "0700"}
- file: {path: "/srv/{{ placement.name }}/peers", template: "{{ peers.addresses }}\n"}
- container:
    name: "{{ placement.name }}"
    image: registry.example.net/orders-db:16.4
    mounts: [{source: "/srv/{{ placement.name }}", target: /data}]
    ports: [{host: 5432, container: 5432}, {host: 8008, container: 8008}]
