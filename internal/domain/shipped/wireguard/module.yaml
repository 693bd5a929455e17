# Connects all nodes by WireGuard, and gives each a stable address in 10.213.0.0/16.
# Private keys stay on the nodes. A disabled or expunged node is removed from every
# peer at once. It uses the kernel's driver, or else wireguard-go.
module: wireguard
asks: {cpu_millis: 20, memory_mib: 32}
base: true
place: {each_node: true}
needs: {service_manager: systemd, package_manager: apt}
overlay: {network: 10.213.0.0/16, port: 51820}
resources:
- package: {name: iproute2}
- package: {name: nftables}
- package: {name: wireguard-tools, skip_recommended: true} # it recommends a kernel
- package: {name: wireguard-go}
- directory: {path: /etc/muster-wireguard}
- file:
    path: /etc/muster-wireguard/environment
    template: |
      OVERLAY_ADDRESS={{ overlay.address }}
      OVERLAY_NETWORK={{ overlay.network }}
      OVERLAY_PORT={{ overlay.port }}
- file: {path: /etc/muster-wireguard/peers.conf, template: "{{ overlay.peers }}"}
- file: {path: /etc/muster-wireguard/tunnel.sh, source: tunnel.sh, mode: "0755"}
- file:
    path: /etc/systemd/system/muster-wireguard.service
    content: |
      [Unit]
      Description=WireGuard overlay of the fleet
      StartLimitIntervalSec=0
      RequiresMountsFor=/var/lib/muster-host
      After=network-pre.target nftables.service
      Before=network-online.target
      [Service]
      Type=notify
      NotifyAccess=all
      RuntimeDirectory=muster-wireguard
      EnvironmentFile=/etc/muster-wireguard/environment
      ExecStart=/etc/muster-wireguard/tunnel.sh run
      ExecReload=/etc/muster-wireguard/tunnel.sh reload
      ExecStopPost=/etc/muster-wireguard/tunnel.sh remove
      Restart=always
      RestartSec=2
      [Install]
      WantedBy=multi-user.target
- service:
    name: muster-wireguard
    restart_on: ["file:/etc/systemd/system/muster-wireguard.service", "file:/etc/muster-wireguard/environment", "file:/etc/muster-wireguard/tunnel.sh"]
    reload_on: ["file:/etc/muster-wireguard/peers.conf"]
  after: ["package:iproute2", "package:nftables", "package:wireguard-tools", "package:wireguard-go"]
