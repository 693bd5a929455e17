module: balancer-production
from: ../../roles/haproxy
place: {each_node: true, where: {env: production}}
vars:
  metrics_port: 8405
  services:
  - {name: shop, port: 8080, check: /, servers: ["192.0.2.11:80", "192.0.2.12:80"]}
