# Drops incoming connections except SSH, HTTP, HTTPS and the trust quorum.
#
# Add the ports of everything else that the machine serves, including musterd and
# muster-booter. confirm tests only the agent's outgoing connection.
confirm: 2m
resources:
  - package: {name: nftables}

  - file:
      path: /etc/nftables.conf
      content: |
        # Replace only this table. "flush ruleset" would delete Docker's rules too.
        add table inet filter
        delete table inet filter

        table inet filter {
          chain input {
            type filter hook input priority filter; policy drop;
            ct state established,related accept
            iif lo accept
            meta l4proto { icmp, ipv6-icmp } accept
            ip6 saddr fe80::/10 udp dport dhcpv6-client accept
            tcp dport { 22, 80, 443 } accept
            # Members of a trust quorum need this to unlock their disks. Other nodes do not listen on it.
            tcp dport 7443 accept
          }
        }
      validate: [nft, -c, -f, "%s"]
    after: ["package:nftables"]
    adopt: true # the package installs this file
    resolve: take

  # A reload replaces the rules in one step. A restart would leave a moment without any.
  - service: {name: nftables, reload_on: ["file:/etc/nftables.conf"]}
    adopt: true
    resolve: take
