"""Answers muster's commands about one PostgreSQL replica, repairs it after a long absence, and ends a primary that fails."""

import fcntl
import json
import os
import pwd
import re
import shutil
import ssl
import subprocess
import sys
import time
from http.client import HTTPConnection, HTTPException, HTTPSConnection

import yaml

CONFIG = "/etc/patroni/config.yml"
GUIDE = "see docs/how-to/run-postgresql.md"
FAILOVER_LOCK = "/run/muster-postgres-failover.lock"  # Patroni does not start while this is held
SEGMENT = 16 << 20  # bytes in a WAL file
FAILURES = (OSError, ValueError, HTTPException, subprocess.SubprocessError)


def read_config():
    with open(CONFIG) as f:
        return yaml.load(f, yaml.CSafeLoader)


def get(path):
    connection = HTTPConnection("127.0.0.1", 8008, timeout=15)
    connection.request("GET", path)
    return json.load(connection.getresponse())


def sql(query, host=None):
    """Returns a word for each row, from this server or from another."""
    env = {"PGCONNECT_TIMEOUT": "5"}
    if host:
        password = read_config()["postgresql"]["authentication"]["superuser"]["password"]
        env.update(PGHOST=host, PGPASSWORD=password, PGSSLMODE="require", PGCHANNELBINDING="require")
    command = [read_config()["postgresql"]["bin_dir"] + "/psql", "-qtAXc", query]
    return subprocess.run(command, env=env, timeout=10, check=True, capture_output=True, text=True).stdout.split()


def reaches_etcd():
    """Reads through a quorum. Patroni would answer from its cache."""
    etcd = read_config()["etcd3"]
    for host in (etcd["hosts"] or "").split(","):
        try:
            context = ssl.create_default_context(cafile=etcd["cacert"])
            context.load_cert_chain(etcd["cert"])
            connection = HTTPSConnection(host, timeout=5, context=context)
            connection.request("POST", "/v3/kv/range", '{"key": "Lw=="}')
            if connection.getresponse().status == 200:
                return True
        except FAILURES:
            pass
    return False


def find(cluster, role):
    return next((m for m in cluster["members"] if m["role"] == role), None)


def wrong_version():
    """Describes a data directory that the installed PostgreSQL cannot open."""
    config = read_config()["postgresql"]
    installed = config["bin_dir"].split("/")[-2]
    try:
        with open(config["data_dir"] + "/PG_VERSION") as f:
            found = f.read().strip()
    except FileNotFoundError:
        return None
    if found in ("", installed):
        return None
    return (f"{config['data_dir']} holds data of PostgreSQL {found}, and this module runs {installed};"
            f" dump it with version {found}, and restore it into a new cluster")


def check_version():
    sys.exit(wrong_version())


def ok_to_stop():
    cluster = get("/cluster")
    primary, standby = find(cluster, "leader"), find(cluster, "sync_standby")
    if not primary:
        sys.exit("there is no primary")
    if primary["name"] == read_config()["name"] and not (standby and standby["state"] == "streaming"):
        sys.exit("no synchronous standby can take over from this primary")


def is_nearly_full():
    data = read_config()["postgresql"]["data_dir"]
    return os.path.isdir(data) and shutil.disk_usage(data).free < 1 << 30


def warnings():
    if problem := wrong_version():
        print("error DATA_VERSION", problem)
        return
    if is_nearly_full():
        print("warning DISK_LOW under 1 GiB is free for the data, and PostgreSQL stops at none; make room, or drop unused replication slots")
    certificate = read_config()["etcd3"]["cert"]
    if not os.path.exists(certificate) or time.time() - os.path.getmtime(certificate) > 60 * 86400:
        print("warning CERTIFICATE_STALE the certificate for etcd is missing or was not renewed; read the log of postgres-certificate")
    if not reaches_etcd():
        print("error NO_ETCD Patroni cannot reach etcd, so no standby can take over; repair the module etcd")
        return
    cluster, settings = get("/cluster"), get("/config")
    primary = find(cluster, "leader")
    if not primary:
        print("error NO_PRIMARY no server accepts writes;", GUIDE)
        return
    if not settings.get("synchronous_mode_strict"):
        print("warning NOT_STRICT a write can be acknowledged with only one copy;", GUIDE)
    elif not find(cluster, "sync_standby"):
        print("error NO_SYNCHRONOUS_STANDBY writes wait for a standby; start one, or", GUIDE)
    if cluster.get("pause"):
        print("warning PAUSED failover is off; run: patronictl -c", CONFIG, "resume")
    if stuck := [m["host"] for m in cluster["members"] if m is not primary and m["state"] != "streaming"]:
        print("warning NOT_STREAMING the standby on", ", ".join(stuck), "does not stream; unless it is being copied, read the log of patroni there")
    # Patroni lists hba_file after some starts, although this module never changes it.
    if pending := {name for m in cluster["members"] for name in m.get("pending_restart_reason", {})} - {"hba_file"}:
        print("warning PENDING_RESTART the change of", ", ".join(sorted(pending)), "is not in effect; run: muster module restart", read_config()["scope"])
    # A query that fails would hide the warnings above. The health check reports a server that does not run.
    if primary["name"] != read_config()["name"] or primary["state"] != "running":
        return
    if sql("SELECT 1 FROM pg_replication_slots WHERE wal_status = 'lost'"
           " OR safe_wal_size < pg_size_bytes(current_setting('max_slot_wal_keep_size')) / 2"):
        print("warning SLOT_BEHIND a standby is behind by over half of postgres_slot_limit; beyond the limit, it must be copied afresh")
    if sql("SELECT 1 FROM pg_database WHERE age(datfrozenxid) > 1e9"):
        print("warning WRAPAROUND half of the transaction IDs are used up; end old transactions, and run VACUUM")


def replace_invalid_slots(cluster):
    """An invalid slot never keeps WAL again. Patroni replaces it by itself only while its member is absent."""
    present = {re.sub(r"[-.]", "_", m["name"].lower())[:63] for m in cluster["members"]}
    # A standby can still stream through such a slot, whose wal_status is then not "lost".
    for slot in present.intersection(sql("SELECT slot_name FROM pg_replication_slots WHERE invalidation_reason IS NOT NULL")):
        # It reconnects within milliseconds, and would take the slot again while pg_terminate_backend waits.
        sql(f"""SET statement_timeout = '5s';
            DO $$ BEGIN
                WHILE (SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = '{slot}') LOOP
                    PERFORM pg_sleep(0.001);
                END LOOP;
                PERFORM pg_drop_replication_slot('{slot}');
                PERFORM pg_create_physical_replication_slot('{slot}', true);
            END $$""")


def unblock_checkpoint():
    """A checkpoint ends the WAL sender of a slot that is beyond the limit, and waits for it. If the receiver hangs, the
    sender of PostgreSQL 17 blocks for good on its last message, and no WAL is removed. A second signal ends it."""
    sql("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE wal_status = 'unreserved' AND EXISTS"
        " (SELECT FROM pg_stat_activity WHERE backend_type = 'checkpointer' AND wait_event = 'ReplicationSlotDrop')")


def release_former_slots():
    """Patroni keeps a removed replica's slot as long as an absent one's, but its WAL is of no use."""
    with open("/etc/patroni/placements") as f:
        placed = ",".join(line.split()[1][-12:] for line in f if line.strip())
    sql("SELECT pg_replication_slot_advance(slot_name, pg_current_wal_flush_lsn()) FROM pg_replication_slots"
        " WHERE slot_type = 'physical' AND NOT active AND wal_status <> 'lost' AND slot_name ~ '(_[0-9a-f]{4}){3}_[0-9a-f]{12}$'"
        " AND right(slot_name, 12) <> ALL ('{" + placed + "}')")


def parse_position(text):
    high, low = text.split("/")
    return (int(high, 16) << 32) + int(low, 16)


def first_gap():
    """Returns the position of the first WAL file that this standby lacks, of those that it must replay before it
    accepts connections. pg_rewind succeeds although the primary has removed some of them."""
    config = read_config()["postgresql"]
    command = [config["bin_dir"] + "/pg_controldata", config["data_dir"]]
    output = subprocess.run(command, env={"LC_ALL": "C"}, timeout=10, check=True, capture_output=True, text=True).stdout
    control = dict(re.findall(r"(.+?): +(.*)", output))
    start = parse_position(control["Latest checkpoint's REDO location"])
    end = parse_position(control["Minimum recovery ending location"])
    latest = int(control["Min recovery ending loc's timeline"])
    wal = config["data_dir"] + "/pg_wal/"
    ends = []  # of the earlier timelines, oldest first
    if latest > 1:
        with open(f"{wal}{latest:08X}.history") as f:
            ends = re.findall(r"^(\d+)\t(\S+)", f.read(), re.MULTILINE)
    for position in range(start - start % SEGMENT, end, SEGMENT):
        # The file in which a timeline ends must come from the next timeline.
        timeline = next((int(t) for t, at in ends if parse_position(at) >= position + SEGMENT), latest)
        if not os.path.exists(f"{wal}{timeline:08X}{position >> 32:08X}{position % (1 << 32) // SEGMENT:08X}"):
            return position
    return None


def stalled_position():
    """Returns how far this standby has replayed, unless it streams."""
    rows = sql("SELECT pg_last_wal_replay_lsn() WHERE pg_is_in_recovery()"
               " AND NOT EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming')")
    return parse_position(rows[0]) if rows else None


def has_removed_wal(primary, position):
    oldest = sql("SELECT min(substr(name, 9) COLLATE \"C\") FROM pg_ls_waldir()"
                 " WHERE name ~ '^[0-9A-F]{24}$' AND NOT pg_is_in_recovery()", primary["host"])
    return bool(oldest) and position < (int(oldest[0][:8], 16) << 32) + int(oldest[0][8:], 16) * SEGMENT


def repair():
    """Copies this standby afresh once it has replayed its own WAL and cannot get the rest."""
    earlier = None
    while True:
        time.sleep(5 if earlier else 20)
        position = None
        try:
            cluster, config = get("/cluster"), read_config()
            is_starting = get("/patroni")["state"] == "starting"  # it answers no query yet
            if not is_starting:
                replace_invalid_slots(cluster)
            primary = find(cluster, "leader")
            if primary and primary["name"] == config["name"]:
                unblock_checkpoint()
                release_former_slots()
            elif primary and not cluster.get("pause"):
                needed = first_gap() if is_starting else stalled_position()
                if needed and has_removed_wal(primary, needed):
                    position = needed
            if position and position == earlier:
                print("the primary no longer has the WAL that this standby needs; copying it afresh", flush=True)
                subprocess.run(["patronictl", "-c", CONFIG, "reinit", "--force", config["scope"], config["name"]], timeout=60)
        except FAILURES:
            pass  # Patroni or PostgreSQL is not up, which the health check and the warnings report
        earlier = position


def is_replaceable_primary():
    """Says whether this is a primary that a synchronous standby can replace."""
    cluster, config = get("/cluster"), read_config()
    primary, standby = find(cluster, "leader"), find(cluster, "sync_standby")
    if not primary or primary["name"] != config["name"] or cluster.get("pause"):
        return False
    if not standby or standby["state"] not in ("streaming", "in archive recovery", "running"):
        return False
    # A Patroni that is being stopped hands over by itself.
    return subprocess.run(["systemctl", "is-active", "--quiet", "patroni"]).returncode == 0


def is_healthy():
    return subprocess.run(["sh", "/etc/patroni/health", read_config()["postgresql"]["data_dir"]], timeout=60).returncode == 0


def hand_over():
    """Kills Patroni and PostgreSQL, and keeps them down until the leader's lock in etcd has expired. A switchover
    would wait for a checkpoint, which a failing server may never finish. The standby has every acknowledged write."""
    ttl = int(get("/config").get("ttl", 30))
    print("this primary has failed its health command for a minute; handing over to the synchronous standby", flush=True)
    with open(os.open(FAILOVER_LOCK, os.O_CREAT | os.O_WRONLY, 0o600), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        subprocess.run(["systemctl", "kill", "--signal=KILL", "patroni"], timeout=30)
        time.sleep(ttl + 20)


def failover():
    """Patroni keeps a primary that accepts no connections or writes, so this replaces it after a minute. It does so
    only once until this replica is a healthy primary again, or a fault of all replicas would cause failovers for ever."""
    failing_since, has_handed_over = None, False
    while True:
        time.sleep(10)
        try:
            if not is_replaceable_primary():
                failing_since = None
            elif is_healthy():
                failing_since, has_handed_over = None, False
            elif failing_since is None:
                failing_since = time.monotonic()
            elif time.monotonic() - failing_since >= 60 and not has_handed_over and reaches_etcd():
                hand_over()
                has_handed_over = True
        except FAILURES:
            failing_since = None  # Patroni is not up, so its lock expires by itself


if os.getuid() == 0 and sys.argv[1] != "failover":
    user = pwd.getpwnam("postgres")
    os.setgroups([])
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)
try:
    {f.__name__: f for f in (check_version, ok_to_stop, warnings, repair, failover)}[sys.argv[1]]()
except FAILURES as e:
    sys.exit(f"cannot query Patroni or PostgreSQL: {getattr(e, 'stderr', None) or e}")
