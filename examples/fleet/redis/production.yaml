module: redis-production
from: ../../roles/redis
place: {each_node: true, where: {env: production}}
vars:
  settings: {appendfsync: always, databases: 4}
