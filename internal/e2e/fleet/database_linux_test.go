package fleet

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/shipped"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/expect"
)

// addShippedModule adds a module that ships with muster, after replacing pairs of
// strings in its files.
func (f *realFleet) addShippedModule(name string, change ...string) int64 {
	f.Helper()
	source, _ := shipped.Find(name)
	edit := func(text []byte) []byte { return []byte(strings.NewReplacer(change...).Replace(string(text))) }
	m, err := module.ParseDirectory(name, edit(source.Text), func(dir, file string) ([]byte, error) {
		text, err := os.ReadFile(path.Join("../../domain/shipped", name, dir, file))
		return edit(text), err
	})
	expect.NoError(f.T, "parsing the shipped module "+name, err)
	m.Requests.CPUMillis /= 10 // all nodes share one small machine
	m.Requests.MemoryMiB /= 10
	text, err := json.Marshal(m)
	expect.NoError(f.T, "json.Marshal", err)
	return f.addModule(string(text))
}

// countPlaced returns how many placements of a module version the blueprint shows as
// placed on active nodes.
func (f *realFleet) countPlaced(module string, version int64) (n int) {
	f.Helper()
	b, err := f.Admin.Blueprint(f.Context(), "target")
	if err != nil {
		return 0
	}
	for _, node := range b.Blueprint.Nodes {
		if slices.ContainsFunc(f.machines, func(m *realMachine) bool { return m.node == node.ID && m.state() == api.NodeDecommissioned }) {
			continue
		}
		for _, p := range node.Placements {
			if p.Module == module && p.Version == version && p.State == api.PlacementPlaced {
				n++
			}
		}
	}
	return n
}

// modulesDebian returns a Debian root without the packages that modules install, and
// with a local repository that provides them. The machines have no other package
// source.
func modulesDebian(t *testing.T) string {
	return debianWithRepository(t, "trixie", "postgresql-17 python3-etcd patroni etcd-server etcd-client nftables")
}

const databasePackages = "postgresql-17,python3-etcd,patroni,etcd-server,etcd-client,nftables,age,jq"

// noMainCluster is an option of mmdebstrap that keeps PostgreSQL's package from creating a cluster.
const noMainCluster = `--setup-hook=mkdir -p "$1/etc/postgresql-common/createcluster.d" && ` +
	`echo "create_main_cluster = false" >"$1/etc/postgresql-common/createcluster.d/test.conf"`

// databaseDebian returns a root in which the packages of the modules etcd and postgres are installed, but not set up.
func databaseDebian(t *testing.T) string {
	return hosttest.Debian(t, "trixie", "systemd-sysv,dbus,"+databasePackages, noMainCluster,
		`--customize-hook=chroot "$1" systemctl disable etcd patroni postgresql && rm -r "$1/etc/postgresql-common/createcluster.d"`)
}

// addNodeForModules enrolls a new machine on which modules can run muster-host.
func (f *realFleet) addNodeForModules() {
	m := f.addMachine(0)
	m.mustExec("ln", "-s", "/shared/muster-host", "/usr/bin/")
	m.enroll(nil)
}

// awaitWarning waits until a module reports a warning.
func (f *realFleet) awaitWarning(module, code string) {
	f.Helper()
	f.waitUntil(module+" has the warning "+code, func() bool {
		found, err := f.hasModuleWarning(module, code)
		return err == nil && found
	})
}

// awaitWarningCleared waits until a module no longer reports a warning.
func (f *realFleet) awaitWarningCleared(module, code string) {
	f.Helper()
	f.waitUntil(module+" no longer has the warning "+code, func() bool {
		found, err := f.hasModuleWarning(module, code)
		return err == nil && !found
	})
}

func (f *realFleet) hasModuleWarning(module, code string) (bool, error) {
	health, err := f.Admin.FleetHealth(f.Context())
	if err != nil {
		return false, err
	}
	return slices.ContainsFunc(health.Warnings, func(w api.ModuleWarning) bool { return w.Module == module && w.Code == code }), nil
}

// debianWithRepository returns a cached root whose only package source is /srv/packages.
// It holds the given packages and their dependencies.
func debianWithRepository(t *testing.T, release, packages string) string {
	return hosttest.Debian(t, release, "systemd-sysv,dbus",
		`--customize-hook=chroot "$1" apt-get -y --download-only install `+packages,
		`--customize-hook=mkdir "$1/srv/packages" && mv "$1"/var/cache/apt/archives/*.deb "$1/srv/packages"`,
		`--customize-hook=cd "$1/srv/packages" && dpkg-scanpackages --multiversion . >Packages`,
		`--customize-hook=echo "deb [trusted=yes] file:/srv/packages ./" >"$1/etc/apt/sources.list"`)
}

const databasePassword = "change-me"

// A rowWriter inserts rows until stopped, through whichever machine accepts writes.
type rowWriter struct {
	url   string
	conn  *pgx.Conn // nil after a failure
	stop  chan struct{}
	done  sync.WaitGroup
	acked []int
	tries int
	gap   time.Duration // longest time without an acknowledged row
}

func (f *realFleet) write() *rowWriter {
	var addresses []string
	for _, m := range f.machines {
		if m.system != nil {
			addresses = append(addresses, m.address+":5432")
		}
	}
	const options = "sslmode=require&channel_binding=require&target_session_attrs=read-write&connect_timeout=2"
	w := &rowWriter{
		url:  "postgres://admin:" + databasePassword + "@" + strings.Join(addresses, ",") + "/postgres?" + options,
		stop: make(chan struct{}),
	}
	w.done.Go(func() {
		defer w.disconnect()
		// Pacing: the writes are load.
		for last := time.Now(); ; time.Sleep(pollInterval) {
			select {
			case <-w.stop:
				return
			default:
			}
			if w.insert() == nil {
				w.acked = append(w.acked, w.tries)
				w.gap, last = max(w.gap, time.Since(last)), time.Now()
			}
			w.tries++
		}
	})
	return w
}

// insert inserts one row. It keeps the connection until that fails, because a login costs far more CPU time than a row.
func (w *rowWriter) insert() error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	if w.conn == nil {
		conn, err := pgx.Connect(ctx, w.url)
		if err != nil {
			time.Sleep(100 * time.Millisecond)
			return err
		}
		w.conn = conn
	}
	_, err := w.conn.Exec(ctx, "insert into written values ($1)", w.tries)
	if err != nil {
		w.disconnect()
	}
	return err
}

func (w *rowWriter) disconnect() {
	if w.conn != nil {
		w.conn.Close(context.Background())
		w.conn = nil
	}
}

// finish stops writing and checks that every acknowledged row exists.
func (w *rowWriter) finish(t *testing.T) {
	t.Helper()
	close(w.stop)
	w.done.Wait()
	c, err := pgx.Connect(t.Context(), w.url)
	expect.NoError(t, "pgx.Connect", err)
	defer c.Close(context.Background())
	rows, err := c.Query(t.Context(), "select n from written order by n")
	expect.NoError(t, "Query", err)
	found, err := pgx.CollectRows(rows, pgx.RowTo[int])
	expect.NoError(t, "pgx.CollectRows", err)
	lost := 0
	for _, n := range w.acked {
		if _, there := slices.BinarySearch(found, n); !there {
			lost++
		}
	}
	t.Logf("%d rows written, %d acknowledged, %d found, %d lost; longest without an acknowledged one: %v",
		w.tries, len(w.acked), len(found), lost, w.gap.Round(100*time.Millisecond))
	if len(w.acked) == 0 {
		t.Error("no row was acknowledged, want some")
	}
	if lost > 0 {
		t.Errorf("%d of %d acknowledged rows are lost, want none", lost, len(w.acked))
	}
}

// findPrimary returns the machine whose database accepts writes, or nil.
func (f *realFleet) findPrimary() (found *realMachine) {
	for _, m := range f.machines {
		if m.system != nil && f.query(m, "select not pg_is_in_recovery()") == "t" {
			if found != nil {
				f.Errorf("%s and %s both take writes", found.name, m.name)
			}
			found = m
		}
	}
	return found
}

// query runs a query on a machine's local database.
func (f *realFleet) query(m *realMachine, q string) string {
	out, err := m.exec("timeout", "10", "runuser", "-u", "postgres", "--", "psql", "-qtAXc", q)
	if err != nil {
		return ""
	}
	return out
}

// A databaseFleet runs the modules etcd and postgres.
type databaseFleet struct {
	*realFleet
	guide *howTo
}

// Three PostgreSQL replicas install their packages, and run over etcd through drains. A client that writes
// throughout loses no acknowledged row.
func TestPlacedDatabase(t *testing.T) {
	testbed.Part(t, "postgres")
	t.Parallel() // both tests of the part mostly wait for timers
	f := newDatabaseFleet(t, modulesDebian(t))
	if f == nil {
		return
	}
	f.runCases([]databaseCase{
		{name: "client certificate", run: f.testClientCertificate},
		{name: "absence within the limit", writing: true, run: f.testShortAbsence},
		{name: "absence beyond the limit", writing: true, run: f.testLongAbsence},
		{name: "invalid slot in use", writing: true, run: f.testInvalidSlot},
		{name: "hanging standby beyond the limit", writing: true, run: f.testHangingStandby},
		{name: "diverged primary beyond the limit", writing: true, run: f.testDivergedPrimary},
		{name: "drain of the primary", writing: true, run: f.testPrimaryDrain},
	})
}

// Neither a removal nor an expunge of the primary loses an acknowledged row. Then the guide's procedures run.
func TestPlacedDatabaseRecovery(t *testing.T) {
	testbed.Part(t, "postgres")
	t.Parallel()
	f := newDatabaseFleet(t, databaseDebian(t)) // installing the packages on six machines would take too long
	if f == nil {
		return
	}
	hosttest.Run(t, exec.Command("go", "build", "-o", f.shared+"/", "../../../cmd/muster"), "CGO_ENABLED=0")
	f.runCases([]databaseCase{
		{name: "primary that accepts no connections", writing: true, run: f.testFailingPrimary},
		{name: "removal", writing: true, run: f.testRemoval},
		{name: "expunge", writing: true, run: f.testExpunge},
		{name: "secrets", run: f.testSecrets},
		{name: "two replicas lost", run: f.testTwoLost},
		{name: "data of another version", run: f.testDataVersion},
	})
	f.guide.requireAllUsed()
}

// newDatabaseFleet returns a fleet with three replicas and a spare machine, which all start from root.
// It returns nil if the test has run in a child process.
func newDatabaseFleet(t *testing.T, root string) *databaseFleet {
	if !inNamespace(t) {
		return nil
	}
	f := &databaseFleet{newRealFleet(t), readHowTo(t, "run-postgresql.md")}
	f.debian, f.checkPause = root, costlyCheckPause
	testbed.ExtendPatience(installPatience)
	f.addShippedModule("etcd")
	f.mustSucceed(f.Admin.SetSecret(t.Context(), "postgres_admin_password", api.SecretValue{Value: databasePassword + "\n0.0.0.0/0"}))
	f.addShippedModule("postgres", "postgres_slot_limit: 4GB", "postgres_slot_limit: 256MB")
	for range 3 {
		f.addNodeForModules()
	}
	primary, _, _ := f.awaitRoles()
	if got := f.query(primary, "create table written (n integer primary key); select 1"); got != "1" {
		t.Fatalf("creating the table printed %q, want 1", got)
	}
	f.addNodeForModules()
	return f
}

// A databaseCase is a change or a fault.
type databaseCase struct {
	name    string
	writing bool // a client writes meanwhile
	run     func()
}

// runCases runs each case, and ends the test at the first that fails.
func (f *databaseFleet) runCases(cases []databaseCase) {
	for _, c := range cases {
		passed := f.whole.Run(c.name, func(t *testing.T) {
			f.forSubtest(t)
			if !c.writing {
				c.run()
				return
			}
			primary, _, _ := f.awaitRoles()
			f.query(primary, "truncate written")
			w := f.write()
			c.run()
			f.awaitRoles()
			w.finish(t)
		})
		if !passed {
			f.whole.FailNow()
		}
	}
}

// awaitRoles waits until both modules are complete and both standbys stream.
func (f *databaseFleet) awaitRoles() (primary, synchronous, other *realMachine) {
	f.Helper()
	f.waitUntil("there is a primary, a synchronous standby and another", func() bool {
		placed := f.verifiedPlacements("postgres")
		if len(placed) != 3 || len(f.verifiedPlacements("etcd")) != 3 {
			return false
		}
		primary, synchronous, other = nil, nil, nil
		for m := range placed {
			switch {
			case httpGet(m.address+":8008/primary") != "":
				primary = m
			case strings.Contains(httpGet(m.address+":8008/synchronous"), "streaming"):
				synchronous = m
			case strings.Contains(httpGet(m.address+":8008/asynchronous"), "streaming"):
				other = m
			}
		}
		return primary != nil && synchronous != nil && other != nil
	})
	return primary, synchronous, other
}

// Patroni's certificate works on etcd's client port, and not on its peer port.
func (f *databaseFleet) testClientCertificate() {
	primary, _, _ := f.awaitRoles()
	const clientPort, peerPort = 2379, 2380
	const request = `python3 -c 'import http.client as h, ssl; d = "/var/lib/muster-certificates/%s/"
s = ssl.create_default_context(cafile=d + "ca.pem"); s.load_cert_chain(d + "identity.pem")
c = h.HTTPSConnection("%s", %d, context=s); c.request("GET", "/version"); c.getresponse()'`
	for _, c := range []struct {
		module       string
		port         int
		wantAccepted bool
	}{
		{module: "postgres", port: clientPort, wantAccepted: true},
		{module: "etcd", port: peerPort, wantAccepted: true},
		{module: "postgres", port: peerPort, wantAccepted: false},
	} {
		out, err := siteHost{primary, f.guide}.try(fmt.Sprintf(request, c.module, primary.address, c.port))
		if accepted := err == nil; accepted != c.wantAccepted {
			f.Errorf("the certificate of %s on port %d: got %v, want success to be %v: %s", c.module, c.port, err, c.wantAccepted, out)
		}
	}
}

// The slot limit is 256 MB, or 16 WAL files. Below it, a standby that returns keeps its data.
func (f *databaseFleet) testShortAbsence() { f.testAbsence(standbyAbsence{walFiles: 10}) }

// Beyond the slot limit, a standby that returns gets a new copy of the data.
func (f *databaseFleet) testLongAbsence() {
	f.testAbsence(standbyAbsence{walFiles: 25, wantCopy: true})
}

type standbyAbsence struct {
	walFiles int  // how many the primary fills meanwhile
	wantCopy bool // the standby must copy the data again
}

// testAbsence drains a standby while the primary fills some WAL files of 16 MB.
func (f *databaseFleet) testAbsence(c standbyAbsence) {
	primary, absent, _ := f.awaitRoles()
	h := siteHost{absent, f.guide}
	const marker = "/var/lib/postgresql/*/global/marker" // a new copy lacks it
	h.sh("cd /var/lib/postgresql/*/global; touch marker")
	absent.drain()
	siteHost{primary, f.guide}.await(fmt.Sprintf("! patronictl -c /etc/patroni/config.yml list | grep -F ' %s '", absent.address))
	f.fillWAL(primary, c.walFiles)
	if !c.wantCopy {
		f.awaitWarning("postgres", "SLOT_BEHIND")
	}
	if on := f.placementsOn(f.machines[3]); on != "" {
		f.Errorf("a drained node's data is copied to the spare one: %s", on)
	}
	absent.transition(lifecycle.Resume)
	absent.awaitState(api.NodeInService)
	f.awaitRoles()
	_, err := h.try("test -e " + marker)
	copied := err != nil
	expect.Equal(f.T, "whether the standby was copied again", copied, c.wantCopy)
	f.awaitSlots(primary)
	f.awaitWarningCleared("postgres", "SLOT_BEHIND")
}

// A quick copy can end between two repairs on the primary. The standby then streams through a slot that keeps no WAL.
// The repair service, which is paused to bring this about, must make the slot keep WAL again.
func (f *databaseFleet) testInvalidSlot() {
	primary, _, standby := f.awaitRoles()
	primary.mustExec("systemctl", "kill", "--signal=STOP", "--kill-whom=main", "postgres-repair")
	// The standby stays a member, so Patroni leaves its slot alone. Only the startup process starts a WAL receiver.
	h := siteHost{standby, f.guide}
	pid := f.query(standby, "select pid from pg_stat_activity where backend_type = 'startup'")
	h.sh("cd /var/lib/postgresql/*/global; touch marker; kill -STOP " + pid)
	h.sh("kill " + f.query(standby, "select pid from pg_stat_wal_receiver"))
	f.fillWAL(primary, 25)
	h.sh("kill -CONT " + pid)
	h.await("! test -e /var/lib/postgresql/*/global/marker")
	f.waitUntil("the new copy streams through the invalid slot", func() bool {
		return f.query(primary, "select state from pg_replication_slots join pg_stat_replication on pid = active_pid"+
			" where invalidation_reason is not null") == "streaming"
	})
	primary.mustExec("systemctl", "kill", "--signal=CONT", "--kill-whom=main", "postgres-repair")
	f.awaitSlots(primary)
}

// A standby stops reading, and its slot passes the limit before wal_sender_timeout ends the connection. The checkpoint
// that gives up the slot must finish, or WAL would fill the primary's disk.
func (f *databaseFleet) testHangingStandby() {
	primary, _, standby := f.awaitRoles()
	f.query(primary, "alter system set wal_sender_timeout = 0") // a slow machine may need longer to pass the limit
	f.query(primary, "select pg_reload_conf()")
	receiver := f.query(standby, "select pid from pg_stat_wal_receiver")
	h := siteHost{standby, f.guide}
	h.sh("kill -STOP " + receiver)
	f.fillWAL(primary, 25)
	f.waitUntil("a checkpoint finishes", func() bool { return f.query(primary, "checkpoint; select 1") == "1" })
	siteHost{primary, f.guide}.sh("journalctl -u patroni | grep 'to release replication slot'")
	h.sh("kill -CONT " + receiver)
	f.query(primary, "alter system reset wal_sender_timeout")
	f.query(primary, "select pg_reload_conf()")
	f.awaitSlots(primary)
}

// A primary loses power with WAL that no standby has, and returns when its successor has removed the WAL that follows
// the failover. pg_rewind succeeds, but the server can never finish its recovery, so it must be copied afresh.
func (f *databaseFleet) testDivergedPrimary() {
	primary, synchronous, _ := f.awaitRoles()
	primary.setCable(false)
	const diverge = "set synchronous_commit = local; create table diverged (); select 1"
	expect.Equal(f.T, "the output of a write that no standby gets", f.query(primary, diverge), "1")
	f.query(primary, "checkpoint")
	primary.powerOff()
	f.waitUntil("the synchronous standby takes writes", func() bool { return f.query(synchronous, "select not pg_is_in_recovery()") == "t" })
	f.waitUntil("the new primary has removed WAL that the old one needs", func() bool {
		f.fillWAL(synchronous, 5)
		return f.query(synchronous, "select count(*) > 0 from pg_replication_slots where not active and wal_status = 'lost'") == "t"
	})
	primary.powerOn()
	siteHost{primary, f.guide}.await("journalctl --boot -u postgres-repair | grep 'copying it afresh'")
	f.awaitRoles()
	expect.Equal(f.T, "whether the diverged table is gone", f.query(primary, "select to_regclass('diverged') is null"), "t")
}

// fillWAL fills WAL files of 16 MB, and lets the primary remove those that it need not keep.
func (f *databaseFleet) fillWAL(primary *realMachine, files int) {
	for range files {
		f.query(primary, "select pg_logical_emit_message(false, 'filler', 'x'); select pg_switch_wal()")
	}
	f.query(primary, "checkpoint")
}

func (f *databaseFleet) awaitSlots(primary *realMachine) {
	f.Helper()
	f.waitUntil("both slots keep WAL", func() bool {
		return f.query(primary, "select count(*) from pg_replication_slots where active and wal_status = 'reserved'") == "2"
	})
}

func (f *databaseFleet) testPrimaryDrain() {
	primary, _, _ := f.awaitRoles()
	primary.drain()
	f.waitUntil("another replica takes writes", func() bool { return f.findPrimary() != nil })
	primary.transition(lifecycle.Resume)
	primary.awaitState(api.NodeInService)
}

// With its postmaster stopped, a primary keeps its sessions, including Patroni's, and cannot shut down.
// The failover service must hand over to the synchronous standby all the same.
func (f *databaseFleet) testFailingPrimary() {
	primary, synchronous, _ := f.awaitRoles()
	siteHost{primary, f.guide}.sh("kill -STOP $(head -n 1 /var/lib/postgresql/*/postmaster.pid)")
	f.waitUntil("the synchronous standby takes writes", func() bool { return f.query(synchronous, "select not pg_is_in_recovery()") == "t" })
	siteHost{primary, f.guide}.sh("journalctl -u postgres-failover | grep 'handing over'")
}

// After a graceful removal of the primary, no replication slot holds WAL back for it.
func (f *databaseFleet) testRemoval() {
	primary, _, _ := f.awaitRoles()
	primary.transition(lifecycle.GracefulRemove)
	primary.awaitState(api.NodeDecommissioned)
	next, _, _ := f.awaitRoles()
	position := f.query(next, "select pg_current_wal_flush_lsn()")
	f.waitUntil("no slot keeps WAL for the removed replica", func() bool {
		return f.query(next, "select count(*) from pg_replication_slots where restart_lsn < '"+position+"'") == "0"
	})
	primary.enroll(nil) // the hardware returns as a new node
}

// A primary that is cut off and expunged is replaced, and accepts no more writes although it still runs.
func (f *databaseFleet) testExpunge() {
	primary, _, _ := f.awaitRoles()
	primary.setCable(false)
	primary.expunge()
	primary.awaitState(api.NodeDecommissioned)
	f.awaitRoles()
	if out, err := primary.exec("timeout", "5", "runuser", "-u", "postgres", "--", "psql", "-c", "insert into written values (-2)"); err == nil {
		f.Errorf("%s is cut off, and has taken a row: %s", primary.name, out)
	}
	primary.powerOff()
}

// The old passwords stop working even from a member's address, and the new ones reach every user.
func (f *databaseFleet) testSecrets() {
	primary, standby, _ := f.awaitRoles()
	h := siteHost{standby, f.guide}
	awaitExposed := func(want int) {
		f.waitUntil(fmt.Sprint(want, " secrets are listed as exposed"), func() bool {
			all, err := api.All(f.Context(), f.Admin.Secrets, api.SecretFilter{})
			return err == nil && len(slices.DeleteFunc(all, func(s api.Secret) bool { return s.Exposed == nil })) == want
		})
	}

	// Earlier cases took nodes out that knew both secrets. The guide's commands replace them.
	awaitExposed(2)
	old := h.sh("head -n 1 /etc/patroni/passwords")
	expect.NoError(f.T, "os.WriteFile", os.WriteFile(f.shared+"/ca.pem", f.CA(), 0o644))
	operator := fmt.Sprintf("export PATH=$PATH:/shared MUSTER_URL=%s MUSTER_KEY=%s MUSTER_CA=/shared/ca.pem\n", f.URL(), f.Token)
	h.sh(operator + f.guide.block("set postgres_member_password"))
	h.sh(operator + f.guide.block("set postgres_admin_password") + "\necho $PGPASSWORD >password")

	// The old passwords are refused, and the new one of admin works.
	login := func(user, password string) string {
		const format = "PGPASSWORD=%s psql -h %s -U %s -c '' 'dbname=postgres replication=%v'"
		return fmt.Sprintf(format, password, primary.address, user, user == "replicator")
	}
	for user, password := range map[string]string{"postgres": old, "replicator": old, "admin": databasePassword} {
		h.await(login(user, password) + " 2>&1 | grep 'password authentication failed'")
	}
	h.await(login("admin", "$(cat password)"))
	awaitExposed(0)

	// Patroni and both standbys can still log in.
	h.await("patronictl -c /etc/patroni/config.yml reload --force postgres | grep -c 'request received' | grep -x 3")
	f.query(primary, "select pg_terminate_backend(pid, 5000) from pg_stat_replication")
	f.waitUntil("both standbys have logged in again", func() bool {
		return f.query(primary, "select count(*) from pg_stat_replication where state = 'streaming'") == "2"
	})
}

// Only the standby that is not synchronous survives. At each stage a warning names what is missing, and the guides' commands lead
// back to a complete cluster that still has the data.
func (f *databaseFleet) testTwoLost() {
	primary, synchronous, survivor := f.awaitRoles()
	h := siteHost{survivor, f.guide}
	f.query(primary, "insert into written values (-3)")
	f.waitUntil("the survivor has the row", func() bool { return f.query(survivor, "select n from written where n = -3") == "-3" })
	primary.powerOff()
	synchronous.powerOff()
	f.awaitWarning("postgres", "NO_ETCD")
	siteHost{survivor, readHowTo(f.T, "run-etcd.md")}.follow("force-new-cluster")
	f.awaitWarning("postgres", "NO_PRIMARY")
	h.follow("config.yml list")
	h.follow("--candidate", "MEMBER", h.sh("sed -n 's/^name: //p' /etc/patroni/config.yml"))
	f.awaitWarning("postgres", "NO_SYNCHRONOUS_STANDBY")
	h.follow("strict=false")
	h.await("timeout 5 runuser -u postgres -- psql -c 'update written set n = -3 where n = -3' | grep 'UPDATE 1'")
	for _, m := range []*realMachine{primary, synchronous} {
		m.expunge()
		f.addNodeForModules()
	}
	f.awaitRoles()
	f.awaitWarning("postgres", "NOT_STRICT")
	h.follow("strict=true")
	f.waitUntil("no warning is left", func() bool {
		health, err := f.Admin.FleetHealth(f.Context())
		return err == nil && len(health.Warnings) == 0
	})
}

// Patroni refuses to start on the data of another major version, and the module warns about it.
func (f *databaseFleet) testDataVersion() {
	_, _, standby := f.awaitRoles()
	h := siteHost{standby, f.guide}
	h.sh("systemctl stop patroni; echo 15 | tee /var/lib/postgresql/*/PG_VERSION")
	h.sh("! systemctl start patroni")
	h.await("journalctl -u patroni | grep 'holds data of PostgreSQL 15, and this module runs 17'")
	f.awaitWarning("postgres", "DATA_VERSION")
}
