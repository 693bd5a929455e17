"""Keeps Ceph's users equal to the placements of the Ceph modules. It runs beside each monitor.

Every key is derived from the secret that only monitors have, and works only from its node's address.
Ceph's config-key store holds the state, so that restoring muster's database cannot undo a revocation:

    muster/applied     the newest input that a monitor has applied
    muster/lost/ID     a request of a forget command to revoke a node or a placement, with its address
    muster/revoked/ID  the same once it is done; the address is removed when another node gets it
"""

import base64
import collections
import hashlib
import hmac
import ipaddress
import json
import os
import re
import subprocess
import sys
import time

HERE = os.path.dirname(os.path.abspath(__file__))
BLOCKLIST_SECONDS = 365 * 24 * 3600
# A guest that is between two monitors has no session for a moment.
UNUSED_SECONDS = 60
# Ceph creates the bootstrap users itself. Nothing uses them, and every monitor has had their keys.
MANAGED = re.compile(r"client\.(muster-osd-|bootstrap-)|mgr\.ceph-mgr-")
CLIENT = re.compile(r"client\.rbd-([0-9a-f-]{36})-[0-9a-f]{8}$")

REVOKE = ['allow command "config-key set" with key prefix muster/lost/',
          'allow command "config-key exists" with key prefix muster/revoked/']
OSD_COMMANDS = ["stop", "set-group", "unset-group", "crush add-bucket", "crush create-or-move", "crush move", "crush reweight", "crush rm"]

Placement = collections.namedtuple("Placement", "name id node address disk", defaults=[""])


def digest(label, secret):
    return hashlib.sha256(f"{label}\n{secret}".encode())


def key_for(user, secret):
    """The same as key_for in common.sh."""
    return "AQAAAAAAAAAAABAA" + base64.b64encode(digest(user, secret).digest()[:16]).decode()


def wanted_users(secret, placements, osds):
    """Returns the key and capabilities of each user. osds has the number of each disk's OSD."""
    users = {}

    def add(user, source, addresses, **grants):
        # The manager of Ceph 18.2 would refuse every address. A client finds it only through a monitor.
        limits = [f" network {ipaddress.ip_network(a)}" for a in addresses]
        caps = {service: ", ".join(g + limit for g in each for limit in ([""] if service == "mgr" else limits)) for service, each in grants.items()}
        users[user] = (key_for(user, source), caps)

    everything = ["allow *"]
    monitors = [p.address for p in placements if p.name.startswith("ceph-mon-")]
    if monitors:
        add("client.admin", secret, monitors, mon=everything, mgr=everything, osd=everything, mds=everything)
    for p in placements:
        own = hmac.new(secret.encode(), p.node.encode(), "sha256").hexdigest()  # the node's node_secret_ceph_key
        if p.name.startswith("ceph-client-"):
            # A new key makes a new user, because running guests keep the old one.
            user = f"client.rbd-{p.node}-{digest('user', own).hexdigest()[:8]}"
            add(user, own, [p.address], mon=["profile rbd"] + REVOKE, mgr=["profile rbd pool=rbd"], osd=["profile rbd pool=rbd"])
        elif p.name.startswith("ceph-mgr-"):
            add(f"mgr.{p.name}-{p.id[-8:]}", own, [p.address], mon=["profile mgr", 'allow command "mgr fail"'], osd=everything, mds=everything)
        elif p.name.startswith("ceph-osd-"):
            mon = ["allow r", f'allow command "osd new" with uuid={p.disk}', 'allow command "auth rm" with entity prefix osd.',
                   'allow command "osd pool set" with var=crush_rule val=replicated_rack']
            mon += [f'allow command "osd {c}"' for c in OSD_COMMANDS] + REVOKE
            add(f"client.muster-osd-{p.id}", own, [p.address], mon=mon, mgr=["allow r", 'allow command "osd purge"'])
            if p.disk in osds:
                user = f"osd.{osds[p.disk]}"
                add(user, own, [p.address], mon=["allow profile osd"], mgr=["allow profile osd"], osd=everything)
                users[user] = (key_for(p.disk, own), users[user][1])  # its number is unknown when it is created
    return users


def is_address(text):
    try:
        return bool(ipaddress.ip_address(text))
    except ValueError:
        return False


def under(state, prefix):
    return {name[len(prefix):]: value for name, value in state.items() if name.startswith(prefix)}


class Ceph:
    """A connection to the monitor at an address."""

    def __init__(self, address, user, secret):
        import rados  # here, so that the logic above can be tested without Ceph

        # Without the override, the library would go on to any monitor that this one names.
        conf = {"mon_host": endpoint(address), "mon_host_override": endpoint(address), "key": key_for(user, secret), "keyring": "/dev/null",
                "client_mount_timeout": "10", "rados_mon_op_timeout": "20"}
        self.rados = rados.Rados(name=user, conf=conf)

    def __enter__(self):
        try:
            self.rados.connect()
        except Exception:
            self.rados.shutdown()
            raise
        return self

    def __exit__(self, *_):
        self.rados.shutdown()

    def __call__(self, prefix, data="", target=None, **args):
        status, out, message = self.rados.mon_command(json.dumps({"prefix": prefix, "format": "json", **args}), data.encode(), target=target)
        if status != 0:
            raise RuntimeError(f"{prefix}: {message or os.strerror(-status)}")
        return json.loads(out) if out.strip() else None


class Keeper:
    def __init__(self, address, secret):
        self.address, self.secret = address, secret
        self.done, self.done_at = None, 0  # the input of the last complete pass
        self.last_used = {}  # when each user that is to be deleted last had a session
        self.postponed = set()  # OSDs that still have their old keys
        self.disconnected = set()
        self.warning = ""

    def step(self, ceph):
        state = ceph("config-key dump", key="muster/")
        revoked = under(state, "muster/revoked/")
        self.disconnect(set(revoked.values()) - {""})
        placements = self.read_placements(ceph, json.loads(state.get("muster/applied", "{}")))
        if placements is None:
            self.warning = ""
            return
        requests = under(state, "muster/lost/")
        inputs = (placements, revoked, ceph("osd stat")["epoch"])
        if requests or inputs != self.done or time.monotonic() > self.done_at + (10 if self.last_used or self.postponed else 300):
            self.apply(ceph, placements, revoked, requests)
            self.done, self.done_at = inputs, time.monotonic()

    def read_placements(self, ceph, applied):
        """Returns None if another monitor knows better, as when this one is cut off from the control plane."""
        with open(f"{HERE}/admitted") as f:
            written, text = max(os.fstat(f.fileno()).st_mtime, os.path.getmtime(f"{HERE}/secret")), f.read()
        mine = {"digest": digest(text, self.secret).hexdigest(), "written": written}
        if mine["digest"] != applied.get("digest"):
            if written < applied.get("written", 0) < time.time() + 60:  # a time in the future came from a wrong clock
                return None
            ceph("config-key set", key="muster/applied", val=json.dumps(mine))
        return [Placement(*line.split()) for line in text.splitlines() if line]

    def apply(self, ceph, placements, revoked, requests):
        listed = {p.id for p in placements} | {p.node for p in placements}
        # Any node can make a request, so it counts only for what muster has dropped.
        lost = {name: address if is_address(address) else "" for name, address in requests.items() if name not in listed and name not in revoked}
        gone = revoked.keys() | lost.keys()
        live = [p for p in placements if p.id not in gone and p.node not in gone]
        osds = ceph("osd dump")["osds"]
        wanted = wanted_users(self.secret, live, {o["uuid"]: o["osd"] for o in osds})
        actual = {u["entity"]: (u["key"], u["caps"]) for u in ceph("auth ls")["auth_dump"]}

        changed = {user: entry for user, entry in wanted.items() if actual.get(user) != entry}
        # A running OSD that is refused once never tries again. The monitors have just restarted for the new
        # secret, so its key changes only after it has returned to one of them.
        running = {f"osd.{o['osd']}" for o in osds if o["up"]}
        self.postponed = {user for user in running & changed.keys() & actual.keys() if actual[user][0] != changed[user][0]}
        self.store(ceph, {user: entry for user, entry in changed.items() if user not in self.postponed})
        unwanted = actual.keys() - wanted.keys()
        clients = {user: match[1] for user in unwanted if (match := CLIENT.match(user))}
        for user in unwanted:
            if MANAGED.match(user) or clients.get(user) in gone:
                self.delete(ceph, user)

        in_use = {p.address for p in live}
        for name, address in revoked.items():
            if address in in_use:
                ceph("osd blocklist", blocklistop="rm", addr=endpoint(address))
                ceph("config-key set", key=f"muster/revoked/{name}", val="")
        for name, address in lost.items():
            if address in in_use:  # only a disk was lost, or a new node has the address
                address = ""
            if address:
                ceph("osd blocklist", blocklistop="add", addr=endpoint(address), expire=float(BLOCKLIST_SECONDS))
            ceph("config-key set", key=f"muster/revoked/{name}", val=address)
            print("revoked", name, address)
        for name in requests:
            ceph("config-key rm", key=f"muster/lost/{name}")
        self.retire(ceph, {user: node for user, node in clients.items() if node not in gone})
        if self.postponed:
            self.store(ceph, {user: changed[user] for user in self.postponed & self.connected_users(ceph)[0]})

    def store(self, ceph, users):
        if users:
            print("setting", *users)
            ceph("auth import", "".join(f"[{user}]\nkey = {key}\n" + "".join(f"caps {s} = {json.dumps(c)}\n" for s, c in caps.items())
                                        for user, (key, caps) in users.items()))

    def delete(self, ceph, user):
        print("deleting", user)
        ceph("auth rm", entity=user)

    def retire(self, ceph, clients):
        """Deletes the earlier users of nodes once nothing uses them."""
        now = time.monotonic()
        self.last_used = {user: self.last_used.get(user, now) for user in clients}
        connected, complete = self.connected_users(ceph) if clients else (set(), True)
        for user in clients:
            if not complete or user in connected:
                self.last_used[user] = now
            elif now > self.last_used[user] + UNUSED_SECONDS:
                self.delete(ceph, user)
        if complete:
            nodes = sorted({node for user, node in clients.items() if user in connected})
            self.warning = nodes and (f"warning OLD_CLIENT_KEY {len(nodes)} node(s) still use an earlier Ceph key, such as {nodes[0]}; "
                                      "move or restart their guests and other Ceph clients\n") or ""

    def connected_users(self, ceph):
        """Returns the users that have a session, and whether every monitor could tell."""
        status = ceph("quorum_status")
        with Ceph(self.address, "client.admin", self.secret) as admin:
            users = {s["entity_name"] for name in status["quorum_names"] for s in admin("sessions", target=name)}
        return users, len(status["quorum_names"]) == len(status["monmap"]["mons"])

    def disconnect(self, addresses):
        """Closes connections to this monitor, which outlive their user and ignore the blocklist."""
        for address in addresses - self.disconnected:
            subprocess.run(["ss", "--kill", "--tcp", "( sport = :3300 or sport = :6789 )", "dst", endpoint(address)], stdout=subprocess.DEVNULL, check=True)
        self.disconnected = addresses


def endpoint(address):
    return f"[{address}]" if ":" in address else address


def read_secret():
    with open(f"{HERE}/secret") as f:
        return f.read()


def main(address, warnings_file):
    keeper, reported = Keeper(address, read_secret()), None

    def report(text):
        nonlocal reported
        if text != reported:
            with open(warnings_file, "w") as f:
                f.write(text)
            reported = text

    failures = 0
    while True:
        try:
            # The monitors' own key works before the admin exists, and while the admin's changes.
            with Ceph(address, "mon.", keeper.secret) as ceph:
                while read_secret() == keeper.secret:  # otherwise mon.sh is about to restart the unit
                    keeper.step(ceph)
                    report(keeper.warning)
                    failures = 0
                    time.sleep(4)
        except Exception as e:
            # After an election the library may turn to another monitor, which refuses this node's mon. user.
            failures += 1
            if failures >= 3:
                report(f"warning USERS_NOT_UPDATED cannot update Ceph's users: {e}; see muster module logs ceph-mon\n")
        time.sleep(2)


if __name__ == "__main__":
    main(*sys.argv[1:])
