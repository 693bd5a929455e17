# HAProxy, as a load balancer for HTTP or TCP.
place: {each_node: true, where: {role: balancer}}
on_drain: stop
confirm: 2m # restores the old file if HAProxy refuses the new one
vars:
  # A service has a name, a port and servers, each as ADDRESS:PORT. It may have:
  #   mode     http (the default) or tcp
  #   balance  one of HAProxy's algorithms (default: roundrobin)
  #   check    a path that a healthy server answers (default: it only has to accept connections)
  #   backups  servers that are used only while all others are down
  services: []
  timeouts: {connect: 5s, client: 1m, server: 1m}
  metrics_port: 0 # serves /metrics for Prometheus, unless it is 0
resources:
- package: {name: haproxy}
- package: {name: procps} # the unit reloads with /bin/kill, which a minimal Debian lacks

- file:
    path: /etc/haproxy/haproxy.cfg
    template_source: haproxy.cfg.j2
    validate: [haproxy, -c, -f, "%s"]
  after: ["package:haproxy"]
  adopt: true # the package installs this file
  resolve: take

# A reload lets open connections finish.
- service: {name: haproxy, reload_on: ["file:/etc/haproxy/haproxy.cfg"]}
  after: ["package:procps"]
  adopt: true # it may be running already
  resolve: take
