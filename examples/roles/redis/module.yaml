# One Redis server on each node, with a password. The servers do not replicate.
#
# muster does not know that /var/lib/redis is data: it neither deletes it nor keeps you from
# removing the node. Back it up.
place: {each_node: true, where: {role: redis}}
on_drain: stop
health: {port: "{{ port }}"}
vars:
  port: 6379
  password: "{{ secret_redis_password }}" # run "muster secret set redis_password" first; it cannot contain " or \
  persistent: true # false makes a cache, which starts empty and evicts keys when it is full
  max_memory: 256mb
  settings: {} # further lines of redis.conf, by name
resources:
- package: {name: redis-server}

- file:
    path: /etc/redis/redis.conf
    template_source: redis.conf.j2
    secret: true
    owner: redis
    group: redis
    mode: "0600"
  after: ["package:redis-server"]
  adopt: true # the package installs this file
  resolve: take

- service: {name: redis-server, restart_on: ["file:/etc/redis/redis.conf"]}
  adopt: true # it may be running already
  resolve: take
