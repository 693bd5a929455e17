# Staging follows production, and answers only the monitoring host.
module: time-staging
from: ../../roles/chrony
place: {each_node: true, where: {env: staging}}
vars:
  pools: []
  servers: [192.0.2.12]
  clients: [192.0.2.1]
