# The style of a provisioning system, which spells out every parameter.
network:
  version: 2
  ethernets:
    eno1: {match: {macaddress: "02:00:00:bb:00:01"}, mtu: 9000, set-name: eno1}
    eno2: {match: {macaddress: "02:00:00:bb:00:02"}, mtu: 9000, set-name: eno2}
  bonds:
    bond0:
      interfaces: [eno1, eno2]
      macaddress: 02:00:00:BB:00:01
      mtu: 9000
      addresses: [10.3.0.21/22]
      gateway4: 10.3.0.1
      nameservers: {addresses: [10.3.0.2], search: [dc1.example, "~corp.example"]}
      parameters:
        mode: 802.3ad
        lacp-rate: fast
        mii-monitor-interval: "100"
        up-delay: 1s
        down-delay: 0
        transmit-hash-policy: layer3+4
        ad-select: bandwidth
        min-links: 1
  vlans:
    bond0.40: {id: 40, link: bond0, addresses: [10.40.0.21/24]}
    bond0.41: {id: 41, link: bond0, dhcp4: yes}
