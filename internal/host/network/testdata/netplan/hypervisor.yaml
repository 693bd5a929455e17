# Bridges for guests. Any parameter turns the spanning tree protocol on, unless it says otherwise.
network:
  ethernets:
    ports: {match: {name: "enp65s0f*"}}
    eno1: {dhcp4: no, accept-ra: false}
    eno2: {}
    eno3: {}
  bonds:
    fabric:
      interfaces: [ports]
      parameters: {mode: balance-xor, lacp-rate: slow}
    admin:
      interfaces: [eno2, eno3]
      dhcp4: true
      parameters:
        mode: active-backup
        primary: eno2
        primary-reselect-policy: failure
        arp-interval: 500
        arp-ip-targets: [10.0.0.1, 10.0.0.2]
        arp-validate: all
        gratuitious-arp: 4
  vlans:
    tenants: {id: 300, link: fabric}
  bridges:
    br-ex: {interfaces: [eno1], dhcp4: true, parameters: {forward-delay: 0}}
    br-tenants: {interfaces: [tenants], link-local: [], parameters: {stp: false, forward-delay: 0}}
    br-local: {addresses: [192.168.77.1/24]}
