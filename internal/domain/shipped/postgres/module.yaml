# PostgreSQL 15 with three replicas and slot-based streaming replication. Patroni runs
# on each replica and elects the primary through the etcd module. An acknowledged
# write is on the primary and one other replica, and only a replica that has it can be
# promoted: immediately after a clean shutdown, or 20 seconds after the primary is
# lost. A primary that cannot reach an etcd quorum stops accepting writes. If a new
# primary is lost in the few seconds before another replica becomes synchronous, there
# is no automatic failover: run patronictl failover. A replica is up once it is
# streaming and at most 64 KiB behind. With one replica left, writes block. Clients
# should list all addresses and set target_session_attrs=read-write. Moving or
# updating a replica requires one spare node. Clients on the nodes' own networks connect
# with TLS and a password. The certificates are self-signed, so set sslmode=require and
# channel_binding=require. To create roles and databases, set the secret
# postgres_admin_password and log in as admin. Its first line is the password, or
# "disabled". Further lines list the addresses or networks, besides the members, from
# which admin may log in. Only members may log in as postgres or replicate. Only members may
# make changes through Patroni's API, but whoever etcd admits can reconfigure the servers.
# If a client cancels a waiting commit, the commit may exist only on the primary. A
# removed replica's data stays on its node's disk.
module: postgres
asks: {cpu_millis: 500, memory_mib: 1024, disk_mib: 10240}
place: {replicas: 3, minimum: 2}
moves: surge
needs: {service_manager: systemd, package_manager: apt, os: debian}
ports: {from: 8008, to: 8008}
health:
  path: /readiness
  caught_up: "/read-only?lag=65536"
  command: [sh, /etc/patroni/firewall, client, /etc/patroni/etcd] # fails if the rules cannot be applied
database: {port: 5432}
after: [etcd]
generate_secrets: [postgres_admin_password, postgres_member_password]
resources:
- directory: {path: /etc/postgresql-common}
- directory: {path: /etc/postgresql-common/createcluster.d}
- file:
    path: /etc/postgresql-common/createcluster.d/muster.conf
    content: "create_main_cluster = false\n"
- package: {name: postgresql-15}
- package: {name: python3-etcd}
- package: {name: patroni}
- package: {name: nftables}
- file: {path: /etc/patroni/etcd, template: "{{ module.etcd.addresses }}\n"}
  after: ["package:patroni"]
- file: {path: /etc/patroni/firewall, source: ../etcd/firewall.sh}
  after: ["package:patroni"]
- file: {path: /etc/patroni/members, template: "{{ node.address }},{{ peers.addresses }}\n"}
  after: ["package:patroni"]
- file:
    path: /etc/patroni/passwords
    template: "{{ secret_postgres_member_password }}\n{{ secret_postgres_admin_password }}\n"
    secret: true
    owner: postgres
  after: ["package:postgresql-15", "package:patroni"]
- file: {path: /etc/patroni/access, source: access.sh}
  after: ["package:patroni"]
- file:
    path: /etc/patroni/config.yml
    secret: true
    owner: postgres
    template: |
      scope: {{ placement.module }}
      # Include the ID: a replacement reuses a lost replica's name, which would confuse Patroni.
      name: {{ placement.name }}-{{ placement.id }}
      restapi:
        listen: 0.0.0.0:8008
        connect_address: {{ node.address }}:8008
        authentication: {username: patroni, password: '{{ secret_postgres_member_password }}'}
        # A removed node knows the password. It is no member once its key in etcd has expired.
        allowlist: [127.0.0.1]
        allowlist_include_members: true
      etcd3:
        hosts: {{ module.etcd.endpoints }}
      bootstrap:
        dcs:
          ttl: 20
          loop_wait: 3
          retry_timeout: 5
          synchronous_mode: true
          synchronous_mode_strict: true
          postgresql:
            use_pg_rewind: true
            use_slots: true
        initdb: [data-checksums, {encoding: UTF8}]
      postgresql:
        listen: 0.0.0.0:5432
        connect_address: {{ node.address }}:5432
        bin_dir: /usr/lib/postgresql/15/bin
        data_dir: /var/lib/postgresql/{{ placement.id }}
        pgpass: /var/lib/postgresql/.pgpass
        use_unix_socket: true
        basebackup: {checkpoint: fast} # otherwise a new replica waits minutes for a busy primary
        authentication:
          superuser: {username: postgres, password: '{{ secret_postgres_member_password }}'}
          replication: {username: replicator, password: '{{ secret_postgres_member_password }}'}
        parameters:
          unix_socket_directories: /var/run/postgresql
          hba_file: /var/lib/postgresql/muster-hba.conf
          ssl: "on"
          ssl_cert_file: /var/lib/postgresql/muster-server.crt
          ssl_key_file: /var/lib/postgresql/muster-server.key
  after: ["package:postgresql-15", "package:patroni"]
- directory: {path: /etc/systemd/system/patroni.service.d}
- file:
    path: /etc/systemd/system/patroni.service.d/muster.conf
    content: |
      [Service]
      ExecStartPre=+/bin/sh /etc/patroni/firewall client /etc/patroni/etcd
      ExecStartPre=/bin/sh /etc/patroni/access
- file:
    path: /etc/systemd/system/postgres-firewall.service
    content: |
      [Unit]
      Description=Keep Patroni away from former members of etcd
      StartLimitIntervalSec=0
      [Service]
      ExecStart=/bin/sh /etc/patroni/firewall client /etc/patroni/etcd watch
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- file:
    path: /etc/systemd/system/postgres-access.service
    content: |
      [Unit]
      Description=Keep PostgreSQL's members and passwords in sync
      After=patroni.service
      StartLimitIntervalSec=0
      [Service]
      User=postgres
      ExecStart=/bin/sh /etc/patroni/access watch
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- service:
    name: postgres-firewall
  after: ["package:nftables", "package:postgresql-15", "file:/etc/patroni/firewall", "file:/etc/patroni/etcd"]
- service:
    name: patroni # discovers etcd members itself, so it needs no restart when they change
  after: ["package:postgresql-15", "package:python3-etcd", "package:patroni", "file:/etc/patroni/config.yml", "file:/etc/patroni/members", "file:/etc/patroni/access", "service:postgres-firewall"]
- service:
    name: postgres-access
  after: ["service:patroni", "file:/etc/patroni/passwords"]
