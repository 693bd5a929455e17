# PostgreSQL 17 with three replicas and streaming replication, on Debian 13. Patroni runs on each
# replica and elects the primary through the etcd module. An acknowledged write is on the primary and
# one other replica, and only a replica that has it can be promoted: immediately after a clean
# shutdown, or 20 seconds after the primary is lost. A primary that fails its health command for a
# minute is killed, and so replaced too. With one replica left, writes block. Without
# etcd, the primary continues only while it reaches every standby. A replica is up once it is at most
# 64 KiB behind. The others keep up to postgres_slot_limit of WAL for an absent replica, for six hours.
# Beyond that, it is copied afresh when it returns. Moving or updating a replica requires one spare
# node. Clients should list all addresses and set target_session_attrs=read-write. Those on the nodes'
# own networks connect with TLS and a password. The certificates are self-signed, so set
# sslmode=require and channel_binding=require. To create roles and databases, set the secret
# postgres_admin_password and log in as admin. Its first line is the password, or "disabled". Further
# lines list the addresses or networks, besides the members, from which admin may log in. If a client
# cancels a waiting commit, the commit may exist only on the primary. A removed replica's data stays
# on its node's disk.
module: postgres
asks: {cpu_millis: 500, memory_mib: 1024, disk_mib: 10240}
place: {replicas: 3, minimum: 2}
moves: surge
needs: {service_manager: systemd, os: debian, os_version: "13"}
ports: {from: 8008, to: 8008}
health:
  path: /readiness
  caught_up: "/read-only?lag=65536"
  command: [sh, /etc/patroni/health, "/var/lib/postgresql/{{ placement.id }}"]
  ok_to_stop: [python3, /etc/patroni/replica.py, ok_to_stop]
  warnings: [python3, /etc/patroni/replica.py, warnings]
database: {port: 5432}
values: {postgres_slot_limit: 4GB}
after: [etcd]
generate_secrets: [postgres_admin_password, postgres_member_password]
resources:
- directory: {path: /etc/postgresql-common}
- directory: {path: /etc/postgresql-common/createcluster.d}
- file:
    path: /etc/postgresql-common/createcluster.d/muster.conf
    content: "create_main_cluster = false\n"
- package: {name: postgresql-17}
- package: {name: python3-etcd}
- package: {name: patroni}
- package: {name: nftables}
- file: {path: /etc/patroni/etcd, template: "{{ module.etcd.addresses }}\n"}
  after: ["package:patroni"]
- file: {path: /etc/patroni/firewall, source: ../etcd/firewall.sh}
  after: ["package:patroni"]
- file: {path: /etc/patroni/members, template: "{{ admitted.addresses }}\n"}
  after: ["package:patroni"]
- file: {path: /etc/patroni/placements, template: "{{ admitted.placements }}\n"}
  after: ["package:patroni"]
- file:
    path: /etc/patroni/passwords
    template: "{{ secret_postgres_member_password }}\n{{ secret_postgres_admin_password }}\n"
    secret: true
    owner: postgres
  after: ["package:postgresql-17", "package:patroni"]
- file: {path: /etc/patroni/access, source: access.sh}
  after: ["package:patroni"]
- file: {path: /etc/patroni/health, source: health.sh}
  after: ["package:patroni"]
- file: {path: /etc/patroni/replica.py, source: replica.py}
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
        authentication:
          username: patroni
          # Unlike a quoted string, a block takes every character of a password literally.
          password: |2-
            {{ secret_postgres_member_password }}
        allowlist: [127.0.0.1,{{ admitted.addresses }}] # a removed node knows the password
      etcd3:
        hosts: {{ module.etcd.endpoints }}
        protocol: https
        cacert: /var/lib/muster-certificates/postgres/ca.pem
        cert: /var/lib/muster-certificates/postgres/identity.pem
        key: /var/lib/muster-certificates/postgres/identity.pem
      bootstrap:
        dcs:
          ttl: 20
          loop_wait: 3
          retry_timeout: 5
          synchronous_mode: true
          synchronous_mode_strict: true
          failsafe_mode: true
          member_slots_ttl: 6h
          max_timelines_history: 100
          postgresql:
            parameters: {max_replication_slots: 64} # those of removed replicas also last six hours
            use_pg_rewind: true
            use_slots: true
        initdb: [data-checksums, {encoding: UTF8}]
      postgresql:
        listen: 0.0.0.0:5432
        connect_address: {{ node.address }}:5432
        bin_dir: /usr/lib/postgresql/17/bin
        data_dir: /var/lib/postgresql/{{ placement.id }}
        pgpass: /var/lib/postgresql/.pgpass
        use_unix_socket: true
        remove_data_directory_on_rewind_failure: true
        basebackup: {checkpoint: fast} # otherwise a new replica waits minutes for a busy primary
        authentication:
          superuser:
            username: postgres
            password: |2-
              {{ secret_postgres_member_password }}
          replication:
            username: replicator
            password: |2-
              {{ secret_postgres_member_password }}
        parameters:
          unix_socket_directories: /var/run/postgresql
          hba_file: /var/lib/postgresql/muster-hba.conf
          max_slot_wal_keep_size: {{ values.postgres_slot_limit }}
          ssl: "on"
          ssl_cert_file: /var/lib/postgresql/muster-server.crt
          ssl_key_file: /var/lib/postgresql/muster-server.key
  after: ["package:postgresql-17", "package:patroni"]
- directory: {path: /etc/systemd/system/patroni.service.d}
- file:
    path: /etc/systemd/system/patroni.service.d/muster.conf
    content: |
      [Service]
      # A primary writes a checkpoint before it hands over.
      TimeoutStopSec=90
      # A primary that postgres-failover has killed waits until a standby has taken over.
      TimeoutStartSec=90
      ExecStartPre=+/bin/sh -c 'umask 077; flock /run/muster-postgres-failover.lock true'
      ExecStartPre=/usr/bin/python3 /etc/patroni/replica.py check_version
      ExecStartPre=+/bin/bash /etc/patroni/firewall client /etc/patroni/etcd
      ExecStartPre=/bin/bash /etc/patroni/access
- file:
    path: /etc/systemd/system/postgres-firewall.service
    content: |
      [Unit]
      Description=Keep Patroni away from former members of etcd
      StartLimitIntervalSec=0
      [Service]
      ExecStart=/bin/bash /etc/patroni/firewall client /etc/patroni/etcd watch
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
      ExecStart=/bin/bash /etc/patroni/access watch
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- file:
    path: /etc/systemd/system/postgres-repair.service
    content: |
      [Unit]
      Description=Copy a PostgreSQL standby afresh if it cannot catch up
      After=patroni.service
      StartLimitIntervalSec=0
      [Service]
      User=postgres
      ExecStart=/usr/bin/python3 /etc/patroni/replica.py repair
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- file:
    path: /etc/systemd/system/postgres-failover.service
    content: |
      [Unit]
      Description=Replace a PostgreSQL primary that keeps failing its health command
      After=patroni.service
      StartLimitIntervalSec=0
      [Service]
      ExecStart=/usr/bin/python3 /etc/patroni/replica.py failover
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- file:
    path: /etc/systemd/system/postgres-certificate.service
    template: |
      [Unit]
      Description=Keep Patroni's certificate for etcd current
      StartLimitIntervalSec=0
      [Service]
      ExecStart=muster-host certificate --module etcd --placement {{ placement.id }} --group postgres /var/lib/muster-certificates/postgres
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- service:
    name: postgres-certificate
    restart_on: ["file:/etc/systemd/system/postgres-certificate.service"]
  after: ["package:postgresql-17"]
- service:
    name: postgres-firewall
  after: ["package:nftables", "package:postgresql-17", "file:/etc/patroni/firewall", "file:/etc/patroni/etcd"]
- service:
    name: patroni # discovers etcd members itself, so it needs no restart when they change
    restart_on: [] # a restart of the primary is a failover, so a new drop-in waits for the next start
  after: ["package:postgresql-17", "package:python3-etcd", "package:patroni", "file:/etc/patroni/config.yml", "file:/etc/patroni/members", "file:/etc/patroni/access", "file:/etc/patroni/replica.py", "service:postgres-firewall", "service:postgres-certificate"]
- service:
    name: postgres-access
  after: ["service:patroni", "file:/etc/patroni/passwords"]
- service:
    name: postgres-repair
  after: ["service:patroni"]
- service:
    name: postgres-failover
  after: ["service:patroni", "file:/etc/patroni/health"]
