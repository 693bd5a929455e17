module: storefront
version: 2
place: {replicas: 6, spread: rack, minimum: 3, where: {role: compute}}
asks: {cpu_millis: 16000, memory_mib: 32768}
health: {port: 8000, path: /healthz}
rollout: {batch: 50%, min_healthy: 0s, deadline: 30s}
resources:
- container:
    name: "{{ placement.name }}"
    image: registry.example.net/storefront:2.4.0
    ports: [{host: 8000, container: 8000}]
