# A virtual machine whose second NIC answers through its own table.
network:
  version: 2
  ethernets:
    primary-interface-of-vm:
      match: {macaddress: "02:00:00:aa:00:01"}
      set-name: ens5
      dhcp4: true
      dhcp6: true
      dhcp4-overrides: {route-metric: 100, use-domains: true}
      dhcp6-overrides: {route-metric: 100, use-domains: true}
      routes: [{to: 169.254.169.254/32, via: 0.0.0.0, metric: 100}]
    ens6:
      match: {macaddress: "02:00:00:aa:00:02"}
      set-name: ens6
      dhcp4: true
      dhcp6: false
      dhcp-identifier: duid
      dhcp4-overrides: {route-metric: 200, use-dns: false, use-routes: false, use-hostname: false, hostname: db1}
      routes:
      - {to: 0.0.0.0/0, via: 10.1.16.1, table: 101}
      - {to: 10.1.16.0/20, scope: link, table: 101}
      routing-policy:
      - {from: 10.1.20.9, table: 101}
      - {to: 10.2.0.0/16, mark: 7, type-of-service: 16, table: 101, priority: 50}
