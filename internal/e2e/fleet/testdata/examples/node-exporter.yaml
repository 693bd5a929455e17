# Prometheus node_exporter from its upstream release, on port 9100 of every address.
#
# To upgrade, or for another architecture, change url and sha256. Each release lists its
# checksums in sha256sums.txt.
resources:
  - package: {name: ca-certificates}
  - user: {name: node_exporter, system: true}

  - archive:
      path: /opt/node_exporter
      url: https://github.com/prometheus/node_exporter/releases/download/v1.9.1/node_exporter-1.9.1.linux-amd64.tar.gz
      sha256: becb950ee80daa8ae7331d77966d94a611af79ad0d3307380907e0ec08f5b4e8
      strip_components: 1
  - symlink: {path: /usr/local/bin/node_exporter, target: /opt/node_exporter/node_exporter}

  - file:
      path: /etc/systemd/system/node_exporter.service
      content: |
        [Unit]
        Description=Prometheus node_exporter

        [Service]
        User=node_exporter
        ExecStart=/usr/local/bin/node_exporter --web.listen-address=:9100
        Restart=on-failure
        NoNewPrivileges=yes

        [Install]
        WantedBy=multi-user.target

  - service:
      name: node_exporter
      restart_on: ["archive:/opt/node_exporter", "file:/etc/systemd/system/node_exporter.service"]
    after: ["user:node_exporter"]
