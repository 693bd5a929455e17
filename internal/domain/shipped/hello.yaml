# A small example: a BusyBox web server in a container. A move starts the new replica
# before it stops the old one. Each replica has its own port, so several can run on one
# node.
module: hello
place: {replicas: 1}
moves: surge
needs: {container_runtime: [docker, podman]}
asks: {cpu_millis: 250, memory_mib: 128}
ports: {from: 20100, to: 20163}
health: {path: /}
resources:
- directory: {path: "/srv/{{ placement.name }}"}
- file:
    path: "/srv/{{ placement.name }}/index.html"
    template: "{{ placement.name }} on {{ node.hostname }}\n"
- container:
    name: "{{ placement.name }}"
    image: docker.io/library/busybox:1
    command: [httpd, "-f", "-p", "8080", "-h", /www]
    mounts: [{source: "/srv/{{ placement.name }}", target: /www, read_only: true}]
    ports: [{container: 8080}]
    stop_timeout: 2s # httpd ignores SIGTERM as process 1
    restart_on: ["file:/srv/{{ placement.name }}/index.html"]
