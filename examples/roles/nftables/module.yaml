# A firewall that drops incoming connections unless a rule allows them. It does not filter the
# ports that Docker publishes.
#
# Allow everything that the node serves, including musterd and muster-booter. confirm tests only
# the agent's outgoing connection, so it does not notice that SSH is blocked.
place: {each_node: true}
confirm: 2m
vars:
  # A rule has ports, each a number or a range such as 6800-7568. It may have:
  #   protocol  tcp (the default) or udp
  #   sources   IPv4 or IPv6 addresses and networks (default: all)
  rules: []
  # These TCP ports are open to all, besides the rules. Members of a trust quorum need 7443 to unlock their disks.
  management_ports: [22, 7443]
  log_dropped: false
resources:
- package: {name: nftables}

- file:
    path: /etc/nftables.conf
    template_source: nftables.conf.j2
    validate: [nft, -c, -f, "%s"]
  after: ["package:nftables"]
  adopt: true # the package installs this file
  resolve: take

# A reload replaces the rules in one step. A restart would leave a moment without any.
- service: {name: nftables, reload_on: ["file:/etc/nftables.conf"]}
  adopt: true
  resolve: take
