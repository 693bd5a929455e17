#!/bin/bash
# Creates the server's certificate and pg_hba.conf. With the argument "watch", it then keeps
# pg_hba.conf in step with the members, and the roles with their secrets.
set -eu
umask 077
home=/var/lib/postgresql
hba=$home/muster-hba.conf
bin=$(sed -n 's/^  bin_dir: //p' /etc/patroni/config.yml)
data=$(sed -n 's/^  data_dir: //p' /etc/patroni/config.yml)

# Debian's wrapper of psql takes longer to start than the queries take to run.
sql() { "$bin/psql" -qtAX -v ON_ERROR_STOP=1 "$@"; }

# admin_networks prints the networks that follow admin's password. It skips invalid ones, because
# PostgreSQL would then reject all rules.
admin_networks() {
  sed 1,2d /etc/patroni/passwords | python3 -c '
import ipaddress, sys
for word in sys.stdin.read().split():
    try:
        print(ipaddress.ip_network(word.partition("%")[0], strict=False))
    except ValueError:
        print("postgres_admin_password: ignoring an invalid address after the password", file=sys.stderr)'
}

# Superuser and replication logins are for known addresses only, so that the passwords on a
# removed node's disk are of no use.
rules() {
  echo "local all all peer"
  for address in 127.0.0.1 ::1 $(tr , ' ' </etc/patroni/members); do
    case $address in *:*) bits=128 ;; *) bits=32 ;; esac
    echo "hostssl all postgres,admin $address/$bits scram-sha-256"
    echo "hostssl replication replicator $address/$bits scram-sha-256"
  done
  for network in $admins; do
    echo "hostssl all admin $network scram-sha-256"
  done
  echo "host all postgres,replicator,admin all reject"
  echo "hostssl all all samenet scram-sha-256"
}

write_rules() {
  rules >"$hba.$$"
  mv "$hba.$$" "$hba"
}

apply_rules() {
  write_rules && sql -c 'SELECT pg_reload_conf()' >/dev/null
}

# end_sessions ends the sessions that the rules no longer admit. One that is still starting holds
# a lock but does not show its user, and a client can prolong that with post_auth_delay. So this
# prints their process IDs, and ends those that it is given and finds starting again.
end_sessions() {
  sql -v members="127.0.0.1,::1,$members" -v admins="$admins" -v earlier="$1" <<'SQL'
SELECT coalesce(string_agg(pid::text, ','), '') AS starting,
  count(CASE WHEN pid::text = ANY (string_to_array(:'earlier', ',')) THEN pg_terminate_backend(pid) END)
FROM (SELECT DISTINCT pid FROM pg_locks WHERE pid NOT IN (
  SELECT pid FROM pg_stat_activity WHERE usesysid IS NOT NULL OR backend_type <> 'client backend')) s \gset
SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity JOIN pg_roles r ON r.oid = usesysid
WHERE usename IN ('postgres', 'replicator', 'admin') AND (NOT rolcanlogin OR
  host(client_addr) <> ALL (string_to_array(:'members', ','))
  AND NOT (usename = 'admin' AND client_addr <<= ANY (string_to_array(:'admins', E'\n')::inet[]))) \gset
\echo :starting
SQL
}

# A standby with an old password cannot confirm the commit, so do not wait for one.
apply_passwords() {
  [ ! -e "$data/standby.signal" ] && [ "$(sql -c 'SELECT pg_is_in_recovery()')" = f ] || return 1
  sql >/dev/null <<'SQL'
SET synchronous_commit = local;
\set member `sed -n 1p /etc/patroni/passwords`
\set admin `sed -n 2p /etc/patroni/passwords`
ALTER ROLE postgres PASSWORD :'member';
ALTER ROLE replicator PASSWORD :'member';
SELECT 'CREATE ROLE admin SUPERUSER' WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = 'admin') \gexec
SELECT :'admin' = 'disabled' AS disabled \gset
\if :disabled
ALTER ROLE admin NOLOGIN PASSWORD NULL;
\else
ALTER ROLE admin LOGIN PASSWORD :'admin';
\endif
SQL
}

# A primary that was expunged keeps its role for as long as it runs, so ask it to step down.
# Only the synchronous standby asks, because only it has every acknowledged write.
replace_former_primary() {
  [ -e "$data/standby.signal" ] || return 0
  primary=$(sql -c 'SELECT sender_host FROM pg_stat_wal_receiver')
  case ",$members," in *",$primary,"*) return ;; esac
  case ",$former," in *",$primary,"*) ;; *) return ;; esac
  [ -n "$primary" ] || return 0
  python3 -c 'import http.client as h; c = h.HTTPConnection("127.0.0.1", 8008, timeout=5); c.request("GET", "/synchronous"); exit(c.getresponse().status != 200)' || return 0
  patronictl -c /etc/patroni/config.yml failover --force --candidate "$(sed -n 's/^name: //p' /etc/patroni/config.yml)"
}

# The signal would kill a Patroni that is not listening yet.
reload_patroni() {
  pid=$(systemctl show --property=MainPID --value patroni)
  [ "$pid" != 0 ] && (: </dev/tcp/127.0.0.1/8008) 2>/dev/null && kill -HUP "$pid"
}

seen=$(</etc/patroni/passwords) admins=$(admin_networks)
if [ "${1:-}" != watch ]; then
  if [ ! -s "$home/muster-server.crt" ]; then
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 36500 -subj /CN=postgres \
      -keyout "$home/muster-server.key" -out "$home/muster-server.crt"
  fi
  write_rules
  # A power cut can leave the lock file empty, and PostgreSQL then refuses to start for good.
  [ -s "$data/postmaster.pid" ] || rm -f "$data/postmaster.pid"
  exit
fi

members='' former='' checks=0 starting='' passwords='' config=''
while sleep 2; do
  now=$(</etc/patroni/members)
  if [ "$now $admins" != "${applied:-}" ] && apply_rules 2>/dev/null; then
    former=$former,$members members=$now applied="$now $admins" checks=60
  fi
  # A connection that was opened under the old rules has a minute to log in.
  if [ $checks -gt 0 ]; then
    checks=$((checks - 1))
    starting=$(end_sessions "$starting" 2>/dev/null) || :
    replace_former_primary || :
  fi
  now=$(</etc/patroni/config.yml)
  if [ "$now" != "$config" ] && reload_patroni; then config=$now; fi
  now=$(</etc/patroni/passwords)
  [ "$now" = "$seen" ] || admins=$(admin_networks) seen=$now
  if [ "$now" != "$passwords" ] && apply_passwords 2>/dev/null; then passwords=$now checks=60; fi
done
