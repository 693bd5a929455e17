# A service address on the loopback interface, and settings that only systemd-networkd has.
network:
  version: "2"
  ethernets:
    lo:
      addresses: [192.0.2.53/32, "2001:db8::53/128"]
    fabric:
      match: {driver: "mlx5_*"}
      link-local: [ipv4, ipv6]
      mtu: "9216"
    eno1:
      macaddress: "02:00:00:cc:00:09"
      dhcp4: y
      dhcp4-overrides: {use-mtu: no, use-ntp: no, send-hostname: no, use-domains: route}
      ipv6-privacy: true
      routes: [{to: 10.50.0.9/16, via: 10.0.0.1, mtu: 1400}]
    eno2:
      link-local: []
      addresses: ["2001:db8:9::2/64"]
      gateway6: "2001:db8:9::1"
