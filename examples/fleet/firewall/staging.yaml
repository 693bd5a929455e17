# Only the monitoring host and production's load balancer can reach staging.
module: firewall-staging
from: ../../roles/nftables
place: {each_node: true, where: {env: staging}}
vars:
  rules:
  - {ports: [80, 6380, 8000-8081], sources: [192.0.2.1, 192.0.2.12]}
  - {ports: [123], protocol: udp, sources: [192.0.2.1]}
