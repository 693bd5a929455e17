# Production serves the time to the site, also while the internet is down.
module: time-production
from: ../../roles/chrony
place: {each_node: true, where: {env: production}}
vars:
  clients: [192.0.2.0/24]
  local_stratum: 8
