module: redis-staging
from: ../../roles/redis
place: {each_node: true, where: {env: staging}}
vars:
  port: 6380
  password: "{{ secret_redis_staging_password }}"
  persistent: false
  max_memory: 64mb
