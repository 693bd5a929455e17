module: balancer-staging
from: ../../roles/haproxy
place: {each_node: true, where: {env: staging}}
vars:
  services:
  - {name: shop, port: 8000, mode: tcp, servers: ["192.0.2.11:80"], backups: ["192.0.2.12:80"]}
