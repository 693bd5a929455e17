# PostgreSQL 15 in three replicas, by streaming replication with slots: Patroni on
# each, which asks the module etcd who the primary is. What is acknowledged is on the
# primary and on one more, and only one that has it becomes the primary: at once when
# the primary stops in good order, after 20 seconds when it is gone. One that cannot
# reach a majority of etcd stops taking writes. If a primary is gone before another
# replica has become synchronous with it, some seconds after it became the primary,
# none takes its place by itself: patronictl failover does. A replica is up once it
# follows and is at most 64 KiB behind. With one replica left, writes wait. Clients
# name all addresses and say target_session_attrs=read-write. To move or update a
# replica it takes one more node than there are replicas. Whoever is on a network of
# the nodes' own needs no password: change pg_hba in a copy. A commit whose client
# cancels it while it waits may be on the primary alone. The data of a replica that
# went stays on its node's disk.
module: postgres
place: {replicas: 3, minimum: 2}
moves: surge
needs: {service_manager: systemd, package_manager: apt, os: debian}
ports: {from: 8008, to: 8008}
health: {path: /readiness, caught_up: "/read-only?lag=65536"}
after: [etcd]
resources:
- directory: {path: /etc/postgresql-common}
- directory: {path: /etc/postgresql-common/createcluster.d}
- file:
    path: /etc/postgresql-common/createcluster.d/muster.conf
    content: "create_main_cluster = false\n"
- package: {name: postgresql-15}
- package: {name: python3-etcd}
- package: {name: patroni}
- file:
    path: /etc/patroni/config.yml
    template: |
      scope: {{ placement.module }}
      # A replica that is lost has left its name to the next: Patroni would take one for the other.
      name: {{ placement.name }}-{{ placement.id }}
      restapi:
        listen: 0.0.0.0:8008
        connect_address: {{ node.address }}:8008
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
        pg_hba:
        - local all all peer
        - host all all samenet trust
        - host replication all samenet trust
      postgresql:
        listen: 0.0.0.0:5432
        connect_address: {{ node.address }}:5432
        bin_dir: /usr/lib/postgresql/15/bin
        data_dir: /var/lib/postgresql/{{ placement.id }}
        pgpass: /var/lib/postgresql/.pgpass
        authentication:
          superuser: {username: postgres}
          replication: {username: replicator}
        parameters: {unix_socket_directories: /var/run/postgresql}
  after: ["package:patroni"]
- service:
    name: patroni # it asks etcd itself who its members are: nothing is to be restarted for that
  after: ["package:postgresql-15", "package:python3-etcd", "package:patroni"]
