module: ntp
version: 1
base: true
place: {each_node: true}
rollout: {min_healthy: 0s}
resources:
- package: {name: chrony, replaces: [systemd-timesyncd]}
- service: {name: chrony, restart_on: ["package:chrony"]}
  after: ["package:chrony"]
