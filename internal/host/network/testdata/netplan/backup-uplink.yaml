# An uplink with DHCP, and a static route that must lose to it.
network:
  version: 2
  ethernets:
    eno1: {dhcp4: true}
    eno2:
      optional: true
      addresses: [198.51.100.10/24]
      routes: [{to: default, via: 198.51.100.1, metric: 200}]
