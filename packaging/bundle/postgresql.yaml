# The first-node bundle of "muster init --database postgresql". It installs PostgreSQL with apt.
# musterd connects with peer authentication, so there is no password. It creates its
# tables at startup.
resources:
- action:
    name: musterd-configured
    command: [sh, -c, "echo 'musterd has no address yet; run muster init' >&2; exit 1"]
    unless: [grep, -q, "^ *MUSTERD_FLAGS=.", /etc/muster/musterd.env]
- package: {name: postgresql}
  after: ["action:musterd-configured"]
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
- service: {name: musterd}
  after: ["action:postgresql-database"]
