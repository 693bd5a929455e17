confirm: 5m
resources:
- file:
    path: /etc/systemd/network/20-bond0.netdev
    content: |
      [NetDev]
      Name=bond0
      Kind=bond
      [Bond]
      Mode=active-backup
      MIIMonitorSec=100ms
- file:
    path: /etc/systemd/network/20-bond0.network
    content: |
      [Match]
      Name=bond0
      [Network]
      Address=10.77.0.101/24
- file:
    path: /etc/systemd/network/20-members.network
    content: |
      [Match]
      Name=enp*
      [Network]
      Bond=bond0
- service:
    name: systemd-networkd
    restart_on:
    - file:/etc/systemd/network/20-bond0.netdev
    - file:/etc/systemd/network/20-bond0.network
    - file:/etc/systemd/network/20-members.network
  adopt: true
