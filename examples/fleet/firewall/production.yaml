module: firewall-production
from: ../../roles/nftables
place: {each_node: true, where: {env: production}}
vars:
  log_dropped: true
  rules:
  - {ports: [80, 8080]}
  - {ports: [123], protocol: udp}
  - {ports: [6379, 8405], sources: [192.0.2.1, "2001:db8::/64"]}
