# Docker Engine from Docker's apt repository.
#
# If Debian's Docker is installed, this removes it, which stops its containers. Images and
# volumes stay in /var/lib/docker.
confirm: 2m # restores daemon.json if dockerd does not start with it
resources:
  - package: {name: ca-certificates}
  - file:
      path: /etc/apt/keyrings/docker.asc
      url: https://download.docker.com/linux/debian/gpg
      sha256: 1500c1f56fa9e26b9b8f42452a553675796ade0807cdce11975eb98170b3a570
  - file:
      path: /etc/apt/sources.list.d/docker.sources
      template: |
        Types: deb
        URIs: https://download.docker.com/linux/debian
        Suites: {{ os_codename }}
        Components: stable
        Signed-By: /etc/apt/keyrings/docker.asc
    after: ["file:/etc/apt/keyrings/docker.asc"]

  # Debian's packages conflict with Docker's. They stay if the key cannot be downloaded.
  - package: {name: docker.io}
    <<: &remove {absent: true, adopt: true, resolve: take, after: ["file:/etc/apt/sources.list.d/docker.sources"]}
  - {package: {name: docker-compose}, <<: *remove}
  - {package: {name: docker-buildx}, <<: *remove}
  - {package: {name: docker-cli}, <<: *remove}
  - {package: {name: podman-docker}, <<: *remove}
  - {package: {name: containerd}, <<: *remove}
  - {package: {name: runc}, <<: *remove}

  # Before the package, which starts dockerd. Swarm mode does not allow live-restore.
  # An existing daemon.json is kept: copy its settings here, and then adopt it.
  - directory: {path: /etc/docker}
    adopt: true
  - file:
      path: /etc/docker/daemon.json
      content: |
        {"log-driver": "local", "live-restore": true}
    after: ["file:/etc/apt/sources.list.d/docker.sources"]

  - package: {name: docker-ce}
    after: ["file:/etc/apt/sources.list.d/docker.sources"]

  # The socket is declared so that removal stops it too. It would start dockerd again.
  - service: {name: docker.socket}
    adopt: true
    resolve: take
  - service: {name: docker, restart_on: ["file:/etc/docker/daemon.json"]}
    adopt: true
    resolve: take
