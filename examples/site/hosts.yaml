# What every node has. A new node enters service only once all of it is up.
#
# Replace 192.0.2.0/24 with the nodes' network, eno1 with their NIC, and the placeholder with your key.

# Guests share the nodes' network through the bridge br0. For a bond, see
# docs/how-to/configure-networks.md.
module: network
base: true
place: {each_node: true}
resources:
- network:
    version: 2
    ethernets:
      eno1: {}
    bridges:
      br0:
        interfaces: [eno1]
        addresses: ["{{ node.address }}/24"]
        routes: [{to: default, via: 192.0.2.1}]
        nameservers: {addresses: [192.0.2.1]}
---
# alice logs in with her key and uses sudo. Nobody logs in with a password or as root.
module: ssh
base: true
place: {each_node: true}
listens: [22/tcp]
confirm: 2m
resources:
- package: {name: openssh-server}
- package: {name: sudo}
- user:
    name: alice
    shell: /bin/bash
    ssh_keys: [REPLACE-WITH-YOUR-PUBLIC-KEY]
  adopt: true
  resolve: take
- file:
    path: /etc/sudoers.d/alice
    content: "alice ALL=(ALL:ALL) NOPASSWD: ALL\n"
    mode: "0440"
    validate: [visudo, -c, -f, "%s"]
  after: ["package:sudo"]
- file:
    path: /etc/ssh/sshd_config.d/00-hardening.conf
    content: |
      PasswordAuthentication no
      KbdInteractiveAuthentication no
      PermitRootLogin no
    validate: [sshd, -t, -f, "%s"]
  after: ["package:openssh-server", "user:alice", "file:/etc/sudoers.d/alice"]
- service: {name: ssh, reload_on: ["file:/etc/ssh/sshd_config.d/00-hardening.conf"]}
  adopt: true
  resolve: take
---
# SSH and muster's API are open to all. Everything else is only for the site's network.
module: firewall
base: true
place: {each_node: true}
confirm: 2m
resources:
- package: {name: nftables}
- file:
    path: /etc/nftables.conf
    content: |
      # "flush ruleset" would also delete the tables of etcd, postgres and wireguard.
      add table inet filter
      delete table inet filter

      table inet filter {
        chain input {
          type filter hook input priority filter; policy drop;
          ct state established,related accept
          iif lo accept
          meta l4proto { icmp, ipv6-icmp } accept
          tcp dport { 22, 8443 } accept
          ip saddr 192.0.2.0/24 jump site
        }
        chain site {
          tcp dport { 2379-2381, 5432, 8008 } accept comment "etcd, PostgreSQL and Patroni"
          tcp dport { 3300, 6789, 6800-7568, 9283 } accept comment "Ceph; also the trust quorum and live migration"
          udp dport 51820 accept comment "WireGuard"
        }
      }
    validate: [nft, -c, -f, "%s"]
  after: ["package:nftables"]
  adopt: true
  resolve: take
- service: {name: nftables, reload_on: ["file:/etc/nftables.conf"]}
  adopt: true
  resolve: take
---
module: chrony
shipped: chrony
---
module: dns
shipped: dns
---
module: wireguard
shipped: wireguard
---
module: libvirt
shipped: libvirt
place: {where: null} # on every node
