# Runs Knot DNS on each node and adds it to the node's resolver, so that
# MODULE.fleet.internal resolves to the healthy placements of a module.
module: dns
asks: {cpu_millis: 20, memory_mib: 64}
listens: [53/tcp, 53/udp]
base: true
place: {each_node: true}
needs: {service_manager: systemd, package_manager: apt}
dns: {domain: fleet.internal, ttl: 5s}
health:
  warnings: [sh, /etc/muster-dns/port.sh, warnings]
resources:
- package: {name: knot}
- package: {name: iproute2}
- directory: {path: /etc/muster-dns}
- file: {path: /etc/muster-dns/zone, template: "{{ dns.zone }}"}
- file:
    path: /etc/muster-dns/knot.conf
    template: |
      server:
        listen: 127.0.0.153@53
        rundir: /run/muster-dns
        answer-rotation: on
        udp-workers: 1
        tcp-workers: 1
        background-workers: 1
      log:
        - target: syslog
          any: warning
      database:
        storage: /run/muster-dns
      zone:
        - domain: {{ dns.domain }}
          file: /etc/muster-dns/zone
          zonefile-sync: -1
          journal-content: none
- file: {path: /etc/muster-dns/port.sh, source: port.sh, mode: "0755"}
- file: {path: /etc/muster-dns/resolver.sh, source: resolver.sh, mode: "0755"}
- file:
    path: /etc/systemd/system/muster-dns-resolver.service
    template: |
      [Unit]
      Description=Keep the fleet's DNS server in the resolver
      StartLimitIntervalSec=0
      After=muster-dns.service systemd-resolved.service
      [Service]
      Type=oneshot
      ExecStart=/etc/muster-dns/resolver.sh keep {{ dns.domain }}
      [Install]
      WantedBy=systemd-resolved.service
- file:
    path: /etc/systemd/system/muster-dns-resolver.path
    content: |
      [Unit]
      Description=Watch for changes to resolv.conf, as by a DHCP client
      DefaultDependencies=no
      PartOf=muster-dns.service
      Before=muster-dns.service
      [Path]
      PathChanged=/etc/resolv.conf
      TriggerLimitIntervalSec=0
- file:
    path: /etc/systemd/system/muster-dns.service
    template: |
      [Unit]
      Description=DNS server for the fleet's modules
      StartLimitIntervalSec=0
      Wants=muster-dns-resolver.path nss-lookup.target
      After=systemd-resolved.service
      Before=nss-lookup.target
      [Service]
      Type=notify
      User=knot
      AmbientCapabilities=CAP_NET_BIND_SERVICE
      CapabilityBoundingSet=CAP_NET_BIND_SERVICE CAP_SETPCAP
      NoNewPrivileges=yes
      RuntimeDirectory=muster-dns
      ExecStartPre=+/etc/muster-dns/port.sh check
      ExecStart=/usr/sbin/knotd --config /etc/muster-dns/knot.conf
      ExecStartPost=+/etc/muster-dns/resolver.sh add {{ dns.domain }}
      ExecReload=/usr/sbin/knotc --socket /run/muster-dns/knot.sock --blocking --timeout 10 zone-reload {{ dns.domain }}
      ExecStopPost=+/etc/muster-dns/resolver.sh remove
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
      Also=muster-dns-resolver.service
- service:
    name: muster-dns
    restart_on: ["file:/etc/systemd/system/muster-dns.service", "file:/etc/muster-dns/knot.conf", "file:/etc/muster-dns/resolver.sh"]
    reload_on: ["file:/etc/muster-dns/zone"]
  after: ["package:knot", "package:iproute2", "file:/etc/muster-dns/port.sh", "file:/etc/systemd/system/muster-dns-resolver.service", "file:/etc/systemd/system/muster-dns-resolver.path"]
