# chrony, as a client of time servers and optionally as a server. It is an alternative to the
# shipped module chrony; do not put both on one node.
place: {each_node: true}
listens: [123/udp, 323/udp]
vars:
  pools: [2.debian.pool.ntp.org]
  servers: []
  clients: [] # networks that may ask this node for the time
  local_stratum: 0 # unless it is 0, serve the node's own time at this stratum while no source answers
  set_clock: true # false in a container, whose clock belongs to its host
resources:
- package: {name: chrony, replaces: [systemd-timesyncd]}

- file:
    path: /etc/chrony/chrony.conf
    template_source: chrony.conf.j2
    validate: [chronyd, -p, -f, "%s"]
  after: ["package:chrony"]
  adopt: true # the package installs this file
  resolve: take

- directory: {path: /etc/systemd/system/chrony.service.d}
  when: not set_clock
- file:
    path: /etc/systemd/system/chrony.service.d/leave-clock.conf
    content: |
      [Unit]
      ConditionCapability=
      [Service]
      ExecStart=
      ExecStart=!/usr/sbin/chronyd $DAEMON_OPTS -x
  when: not set_clock

- service: {name: chrony, restart_on: ["file:/etc/chrony/chrony.conf"]}
  adopt: true # it may be running already
  resolve: take
