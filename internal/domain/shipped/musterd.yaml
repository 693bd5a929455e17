# Three replicas of muster's own control plane, on the nodes that an admin has allowed
# with muster admin master-key allow. The control plane must already use PostgreSQL, set up by
# musterd prepare-database. Before each start, a replica fetches its program, the master
# key and its own database login from a running one; without an answer it starts with
# what it has. The secret musterd_env holds further settings, such as the bucket, in the
# form of /etc/muster/musterd.env. To upgrade, upload the package muster and change
# musterd_version in a copy. Moving a replica requires one spare allowed node.
module: musterd
asks: {cpu_millis: 250, memory_mib: 1024, disk_mib: 1024}
place: {replicas: 3, minimum: 2, control_plane: true}
needs: {service_manager: systemd}
ports: {from: 8443, to: 8443}
health:
  # The user can replace any file in its directory, so root must not run or load one.
  command: [setpriv, --reuid=musterd-replica, --regid=65534, --clear-groups, --no-new-privs, --reset-env,
    /var/lib/musterd-replica/musterd, ready, --dir, /var/lib/musterd-replica, "localhost:{{ placement.port }}"]
rollout: {auto_rollback: false} # an older version cannot use a migrated database
values: {musterd_version: running}
resources:
- user: {name: musterd-replica, system: true}
- file: {path: /etc/musterd-replica.env, template: "{{ secret_musterd_env }}\n", secret: true}
- file:
    path: /etc/systemd/system/musterd-replica.service
    template: |
      [Unit]
      Description=Replica of the muster control plane
      Wants=network-online.target
      After=network-online.target
      StartLimitIntervalSec=0

      [Service]
      Type=notify
      TimeoutStartSec=infinity
      User=musterd-replica
      StateDirectory=musterd-replica
      StateDirectoryMode=0700
      EnvironmentFile=/etc/musterd-replica.env
      ExecStartPre=+muster-host fetch-replica --version {{ values.musterd_version }} /var/lib/musterd-replica
      # As an EnvironmentFile, store.env would also apply to the command above, which runs as root.
      ExecStart=/bin/sh -ac '. /var/lib/musterd-replica/store.env && exec "$$@"' sh /var/lib/musterd-replica/musterd --dir /var/lib/musterd-replica --listen :{{ placement.port }} --name {{ node.address }} $MUSTERD_FLAGS
      SyslogIdentifier=musterd
      Restart=always
      RestartSec=2
      # A replica that cannot use its database or its key restarts, and so fetches them again.
      WatchdogSec=90
      WatchdogSignal=SIGTERM
      UMask=0077
      LimitNOFILE=65536
      AmbientCapabilities=CAP_NET_BIND_SERVICE
      CapabilityBoundingSet=CAP_NET_BIND_SERVICE
      NoNewPrivileges=yes
      ProtectSystem=strict
      ProtectHome=yes
      PrivateTmp=yes
      PrivateDevices=yes

      [Install]
      WantedBy=multi-user.target
- service:
    name: musterd-replica
    restart_on: ["file:/etc/musterd-replica.env", "file:/etc/systemd/system/musterd-replica.service"]
  after: ["user:musterd-replica"]
