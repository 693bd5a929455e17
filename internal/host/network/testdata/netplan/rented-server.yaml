# A single address, whose gateway is outside its network.
network:
  version: 2
  renderer: networkd
  ethernets:
    enp5s0:
      addresses: [203.0.113.77/32, "2001:DB8:4:11::2/64"]
      accept-ra: no
      routes:
      - {to: 203.0.113.65, scope: link}
      - {to: 0.0.0.0/0, via: 203.0.113.65, on-link: true, from: 203.0.113.77}
      - {to: "2001:db8:4:ff::1", scope: link}
      - {to: default, via: "fe80::1"}
      nameservers:
        addresses: ["2001:db8::53", 192.0.2.53, 192.0.2.54]
