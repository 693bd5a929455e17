# Runs dnsmasq on each node's loopback interface to resolve the name of every
# placement in the fleet. {{ fleet.hosts }} lists the placements in the blueprint.
module: names
place: {each_node: true}
needs: {service_manager: systemd, package_manager: apt}
health: {port: 5300}
resources:
- package: {name: dnsmasq-base}
- file:
    path: /etc/muster-names.hosts
    template: |
      {{ fleet.hosts }}
- file:
    path: /etc/systemd/system/muster-names.service
    content: |
      [Unit]
      Description=DNS for fleet placements
      StartLimitIntervalSec=0
      [Service]
      ExecStart=/usr/sbin/dnsmasq --keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --port=5300 --listen-address=127.0.0.1 --bind-interfaces --local=/fleet.internal/ --domain=fleet.internal --expand-hosts --addn-hosts=/etc/muster-names.hosts
      Restart=on-failure
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
  after: ["package:dnsmasq-base"]
- service:
    name: muster-names
    restart_on: ["file:/etc/systemd/system/muster-names.service", "file:/etc/muster-names.hosts"]
  after: ["package:dnsmasq-base"]
