"""Ceph clients for TestCephForReal. Each keeps one connection, which the ceph program cannot."""

import hashlib
import itertools
import json
import sys
import time

import rados


def content(name):
    return hashlib.shake_128(name.encode()).digest(8192)


def write():
    """Writes objects until stopped, and prints the name and time of each that is acknowledged."""
    with rados.Rados(conffile="", rados_id="rbd") as cluster, cluster.open_ioctx("rbd") as pool:
        for n in itertools.count():
            name = f"object-{n}"
            pool.write_full(name, content(name))
            print(name, time.time(), flush=True)
            time.sleep(0.2)


def verify(acknowledged):
    """Fails unless every acknowledged object has its content."""
    with rados.Rados(conffile="", rados_id="rbd") as cluster, cluster.open_ioctx("rbd") as pool:
        for line in open(acknowledged):
            name = line.split()[0]
            if pool.read(name, 1 << 20) != content(name):
                sys.exit(f"{name} has other content")


def safe(osd):
    """Prints the time at which Ceph is first safe without an OSD."""
    with rados.Rados(conffile="") as cluster:

        def ask(**command):
            status, out, _ = cluster.mgr_command(json.dumps(dict(command, format="json")), b"")
            return json.loads(out) if status == 0 else {}

        while True:
            if ask(prefix="osd safe-to-destroy", ids=[osd]).get("safe_to_destroy") == [int(osd)]:
                states = ask(prefix="pg stat")["pg_summary"]["num_pg_by_state"]
                if all(s["name"].startswith("active+clean") and "remapped" not in s["name"] for s in states):
                    print(time.time(), flush=True)
                    return
            time.sleep(0.2)


def most_down(first):
    """Prints the most OSDs that were down in any map since the epoch first."""
    with rados.Rados(conffile="") as cluster:
        most = 0
        for epoch in itertools.count(int(first)):
            status, out, _ = cluster.mon_command(json.dumps({"prefix": "osd dump", "epoch": epoch, "format": "json"}), b"")
            if status != 0:
                print(most)
                return
            most = max(most, sum(not osd["up"] for osd in json.loads(out)["osds"]))


{"write": write, "verify": verify, "safe": safe, "most-down": most_down}[sys.argv[1]](*sys.argv[2:])
