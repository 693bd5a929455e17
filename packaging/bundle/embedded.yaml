# Installs the control plane on this machine, with SQLite as its database:
#   muster-host reconcile
# Nothing is downloaded; the files it needs are in this directory. It is safe to apply
# again, also with muster-host apply FILE.
resources:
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
- service:
    name: musterd
    restart_on: ["file:/usr/bin/musterd", "file:/usr/lib/systemd/system/musterd.service", "file:/etc/muster/musterd.env"]
  after: ["action:muster-accounts", "file:/usr/bin/musterd", "file:/usr/lib/systemd/system/musterd.service", "file:/etc/muster/musterd.env"]
