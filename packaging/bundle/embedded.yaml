# The first-node bundle: what "muster init" has the agent apply to start a control plane.
# It downloads nothing, and is safe to apply again.
resources:
- action:
    name: musterd-configured
    command: [sh, -c, "echo 'musterd has no address yet; run muster init' >&2; exit 1"]
    unless: [grep, -q, "^ *MUSTERD_FLAGS=.", /etc/muster/musterd.env]
- service: {name: musterd}
  after: ["action:musterd-configured"]
