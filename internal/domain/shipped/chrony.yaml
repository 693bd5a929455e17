# Synchronizes the clock with chrony. To use other time servers, add an edited copy of
# this file as the next version. A new node enters service only once its clock is
# synchronized.
module: chrony
asks: {cpu_millis: 10, memory_mib: 16}
listens: [323/udp]
base: true
place: {each_node: true}
needs: {service_manager: systemd, package_manager: apt}
health: {clock: true}
resources:
- package: {name: chrony, replaces: [systemd-timesyncd]}
- file:
    path: /etc/chrony/sources.d/muster.sources
    content: |
      pool 2.debian.pool.ntp.org iburst
  after: ["package:chrony"]
- service:
    name: chrony
    restart_on: ["file:/etc/chrony/sources.d/muster.sources"]
  after: ["package:chrony"]
