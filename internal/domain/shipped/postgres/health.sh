#!/bin/sh
# Checks what Patroni does not: the firewall, that the data directory accepts writes, and that clients can connect.
# Usage: health.sh DATA_DIRECTORY
# shellcheck disable=SC2016 # The inner shell expands $0.
set -eu

bash /etc/patroni/firewall client /etc/patroni/etcd

# On a frozen or hanging file system Patroni still answers as ready, while every commit waits. A write there
# cannot be killed, so it runs under a lock that keeps later probes from piling up, and has none of our output.
# It does not run as root, because the account postgres could put a link there.
write='[ ! -d "$0/pg_wal" ] || { touch -c "$0" "$0/pg_wal" && sync "$0" "$0/pg_wal"; }'
if ! timeout 7 flock /run/muster-postgres-health.lock setpriv --reuid=postgres --regid=postgres --clear-groups sh -c "$write" "$1" >/dev/null 2>&1; then
	echo "a write to $1 failed or took over 7 seconds; repair or thaw its file system, or switch the node off so that the others go on without it"
	exit 1
fi

# PostgreSQL stops when it cannot create a WAL file, which has 16 MiB. The write above needs no room.
if [ -d "$1" ] && [ "$(($(stat --file-system --format='%a * %S' "$1")))" -lt $((16 << 20)) ]; then
	echo "the file system of $1 is full; make room"
	exit 1
fi

# Patroni keeps one session open, and calls the holder of the leader's lock ready even if its server does not run.
bin=$(sed -n 's/^  bin_dir: //p' /etc/patroni/config.yml)
if ! answer=$(setpriv --reuid=postgres --regid=postgres --clear-groups "$bin/pg_isready" --timeout=7 2>&1); then
	echo "PostgreSQL does not accept connections ($answer); read journalctl -u patroni"
	exit 1
fi
