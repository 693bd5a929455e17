# Installs PostgreSQL with apt, then the control plane, on Debian or a derivative:
#   muster-host reconcile --bundle postgresql
# musterd connects with peer authentication, so there is no password. It creates its
# tables at startup.
resources:
- package: {name: postgresql}
- service: {name: postgresql}
  after: ["package:postgresql"]
- action:
    name: postgresql-role
    command: [runuser, -u, postgres, --, createuser, musterd]
    unless: [sh, -c, "runuser -u postgres -- psql -XtAc \"SELECT rolname FROM pg_roles\" | grep -qx musterd"]
  after: ["service:postgresql"]
- action:
    name: postgresql-database
    command: [runuser, -u, postgres, --, createdb, --owner, musterd, --template, template0, --encoding, UTF8, --locale, C.UTF-8, muster]
    unless: [sh, -c, "runuser -u postgres -- psql -XtAc \"SELECT datname FROM pg_database\" | grep -qx muster"]
  after: ["action:postgresql-role"]
- file: {path: /usr/bin/musterd, source: musterd, mode: "0755"}
- file: {path: /usr/bin/muster-booter, source: muster-booter, mode: "0755"}
- file: {path: /usr/bin/muster, source: muster, mode: "0755"}
- file: {path: /usr/lib/systemd/system/musterd.service, source: musterd.service}
- file: {path: /usr/lib/systemd/system/muster-booter.service, source: muster-booter.service}
- file: {path: /usr/lib/sysusers.d/muster.conf, source: muster.sysusers}
- action:
    name: muster-accounts
    command: [systemd-sysusers, muster.conf]
    unless: [id, musterd, muster-booter]
  after: ["file:/usr/lib/sysusers.d/muster.conf"]
- directory: {path: /etc/muster}
- file:
    path: /etc/muster/musterd.env
    mode: "0640"
    template: |
      # Flags of the control plane; musterd --help lists them.
      MUSTERD_FLAGS=--listen :8443 --name {{ address }}
      MUSTER_STORE=postgres:///muster?host=/run/postgresql
- service:
    name: musterd
    restart_on: ["file:/usr/bin/musterd", "file:/usr/lib/systemd/system/musterd.service", "file:/etc/muster/musterd.env"]
  after: ["action:postgresql-database", "action:muster-accounts", "file:/usr/bin/musterd", "file:/usr/lib/systemd/system/musterd.service", "file:/etc/muster/musterd.env"]
