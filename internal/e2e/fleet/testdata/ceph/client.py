"""Ceph clients for TestCephForReal. Each keeps one connection, which the ceph program cannot."""

import contextlib
import hashlib
import itertools
import json
import sys
import threading
import time
import urllib.request

import rados
import rbd


def node_client():
    return rados.Rados(conffile="", rados_id=open("/etc/ceph/rbd.user").read().strip())


def content(name):
    return hashlib.shake_128(name.encode()).digest(8192)


def write():
    """Writes objects until stopped, and prints the name and time of each that is acknowledged."""
    with node_client() as cluster, cluster.open_ioctx("rbd") as pool:
        for n in itertools.count(time.time_ns()):
            name = f"object-{n}"
            pool.write_full(name, content(name))
            print(name, time.time(), flush=True)
            time.sleep(0.2)


def verify(acknowledged):
    """Fails unless every acknowledged object has its content."""
    with node_client() as cluster, cluster.open_ioctx("rbd") as pool:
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


def lists_keys(cluster):
    return cluster.mon_command(json.dumps({"prefix": "auth ls"}), b"")[0] == 0


def keep_reading(what):
    """Reads data or keys in one session, until that fails. The keys are read as the admin."""
    with node_client() if what == "data" else rados.Rados(conffile="", conf={"rados_mon_op_timeout": "60"}) as cluster:
        pool = cluster.open_ioctx("rbd")
        while pool.stat("rbd_directory") if what == "data" else lists_keys(cluster):
            print("has read", what, flush=True)
            time.sleep(1)


def try_keys(path):
    """Prints what each key in a JSON file allows."""
    for user, key in json.load(open(path)).items():
        limits = {name: "10" for name in ("client_mount_timeout", "rados_mon_op_timeout", "rados_osd_op_timeout")}
        threading.Thread(target=try_key, args=(user, dict(limits, key=key, log_to_stderr="false", err_to_stderr="false"))).start()


def try_key(user, conf):
    with contextlib.suppress(rados.Error, rbd.Error), rados.Rados(conffile="", name=user, conf=conf) as cluster:
        if lists_keys(cluster):
            print(user + " lists keys")
        if cluster.mgr_command(json.dumps({"prefix": "pg stat"}), b"")[0] == 0:
            print(user + " commands the manager")
        with cluster.open_ioctx("rbd") as pool, rbd.Image(pool, "scratch", read_only=True) as image:
            image.read(0, 512)
            print(user + " reads an image")


def metric(url, name):
    """Prints the sum of a metric."""
    lines = urllib.request.urlopen(url, timeout=20).read().decode().splitlines()
    print(int(sum(float(line.split()[-1]) for line in lines if line.startswith(name + "{"))))


commands = {"write": write, "verify": verify, "safe": safe, "most-down": most_down, "keep-reading": keep_reading, "try-keys": try_keys, "metric": metric}
commands[sys.argv[1]](*sys.argv[2:])
