module: cache
version: 1
place: {replicas: 3, spread: rack, minimum: 2, where: {role: cache}}
asks: {cpu_millis: 4000, memory_mib: 49152}
values: {cache_memory_mib: "49152"}
health: {port: 11211}
rollout: {min_healthy: 0s, deadline: 30s, auto_rollback: false}
resources:
- container:
    name: "{{ placement.name }}"
    image: registry.example.net/cache:1.6
    environment: {MEMORY_MIB: "{{ values.cache_memory_mib }}"}
    ports: [{host: 11211, container: 11211}]
