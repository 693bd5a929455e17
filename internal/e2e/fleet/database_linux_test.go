package fleet

import (
	"context"
	"encoding/json"
	"os"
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
	if err != nil {
		f.Fatal(err)
	}
	m.Requests.CPUMillis /= 10 // all nodes share one small machine
	m.Requests.MemoryMiB /= 10
	text, err := json.Marshal(m)
	if err != nil {
		f.Fatal(err)
	}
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
	return debianWithRepository(t, "bookworm", "debian-modules", "busybox xfsprogs postgresql-15 python3-etcd patroni etcd-server etcd-client nftables")
}

// debianWithRepository returns a cached root whose only package source is /srv/packages.
// It holds the given packages and their dependencies.
func debianWithRepository(t *testing.T, release, name, packages string) string {
	return hosttest.Debian(t, release, name, "systemd-sysv,dbus",
		`--customize-hook=chroot "$1" apt-get -y --download-only install `+packages,
		`--customize-hook=mkdir "$1/srv/packages" && mv "$1"/var/cache/apt/archives/*.deb "$1/srv/packages"`,
		`--customize-hook=cd "$1/srv/packages" && dpkg-scanpackages --multiversion . >Packages`,
		`--customize-hook=echo "deb [trusted=yes] file:/srv/packages ./" >"$1/etc/apt/sources.list"`)
}

const databasePassword = "change-me"

// A rowWriter inserts rows until stopped, through whichever machine accepts writes.
type rowWriter struct {
	url   string
	stop  chan struct{}
	done  sync.WaitGroup
	acked []int
	tries int
	gap   time.Duration // longest time without an acknowledged row
}

func (f *realFleet) write() *rowWriter {
	var addresses []string
	for _, m := range f.machines {
		addresses = append(addresses, m.address+":5432")
	}
	w := &rowWriter{url: "postgres://admin:" + databasePassword + "@" + strings.Join(addresses, ",") + "/postgres?sslmode=require&channel_binding=require&target_session_attrs=read-write&connect_timeout=2", stop: make(chan struct{})}
	w.done.Go(func() {
		last := time.Now()
		for {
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

// insert inserts one row over a new connection.
func (w *rowWriter) insert() error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	c, err := pgx.Connect(ctx, w.url)
	if err != nil {
		time.Sleep(100 * time.Millisecond)
		return err
	}
	defer c.Close(context.Background())
	_, err = c.Exec(ctx, "insert into written values ($1)", w.tries)
	return err
}

// finish stops writing and checks that every acknowledged row exists.
func (w *rowWriter) finish(t *testing.T) {
	t.Helper()
	close(w.stop)
	w.done.Wait()
	c, err := pgx.Connect(t.Context(), w.url)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close(context.Background())
	rows, err := c.Query(t.Context(), "select n from written order by n")
	if err != nil {
		t.Fatal(err)
	}
	found, err := pgx.CollectRows(rows, pgx.RowTo[int])
	if err != nil {
		t.Fatal(err)
	}
	lost := 0
	for _, n := range w.acked {
		if _, there := slices.BinarySearch(found, n); !there {
			lost++
		}
	}
	t.Logf("%d rows written, %d acknowledged, %d found, %d lost; longest without an acknowledged one: %v", w.tries, len(w.acked), len(found), lost, w.gap.Round(100*time.Millisecond))
	if lost > 0 || len(w.acked) == 0 {
		t.Errorf("%d acknowledged rows are lost of %d", lost, len(w.acked))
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

// Three PostgreSQL replicas run over etcd on Debian machines. A follower's node is quiesced and
// resumed, the primary's node is removed gracefully, and the next primary's node is disconnected and
// expunged. A client that writes throughout loses no acknowledged row.
func TestPlacedDatabase(t *testing.T) {
	testbed.Part(t, "postgres")
	root := modulesDebian(t) // while the network is still available
	if !inNamespace(t) {
		return
	}
	f := newRealFleet(t)
	f.debian, f.timeout = root, 15*time.Minute // each machine installs packages
	f.addShippedModule("etcd")
	f.mustSucceed(f.Admin.SetSecret(t.Context(), "postgres_admin_password", api.SecretValue{Value: databasePassword + "\n0.0.0.0/0"}))
	f.addShippedModule("postgres")
	for range 3 {
		f.addMachine(0).enroll(nil)
	}
	three := func(what string) {
		t.Helper()
		f.waitUntil(what, func() bool { return f.countPlaced("etcd", 1) == 3 && f.countPlaced("postgres", 1) == 3 })
	}
	three("three replicas are up")
	var first *realMachine
	f.waitUntil("one takes writes", func() bool { first = f.findPrimary(); return first != nil })
	if f.query(first, "create table written (n integer primary key); insert into written values (-1); select 1") != "1" {
		t.Fatal("no table was made")
	}
	f.addMachine(0).enroll(nil)
	w := f.write()
	time.Sleep(2 * time.Second)
	follower := f.machines[slices.IndexFunc(f.machines, func(m *realMachine) bool { return m != first })]
	t.Logf("%s is quiesced, and comes back", follower.name)
	follower.transition(lifecycle.Quiesce)
	f.waitUntil(follower.name+" is quiesced", func() bool { return follower.state() == api.NodeQuiesced })
	if on := f.placementsOn(f.machines[3]); on != "" {
		t.Errorf("a quiesced node's data is copied to the spare one: %s", on)
	}
	follower.transition(lifecycle.Resume)
	three("three replicas are up again")
	t.Logf("%s is removed, where the primary is", first.name)
	first.transition(lifecycle.GracefulRemove)
	f.waitUntil(first.name+" is decommissioned", func() bool { return first.state() == api.NodeDecommissioned })
	three("three replicas are up without " + first.name)
	var second *realMachine
	f.waitUntil("another replica is primary and has a synchronous standby", func() bool {
		second = f.findPrimary()
		// PostgreSQL has a synchronous standby some seconds before Patroni records
		// which one.
		return second != nil && second != first && slices.ContainsFunc(f.machines, func(m *realMachine) bool { return httpGet(m.address+":8008/synchronous") != "" })
	})
	t.Logf("%s is cut off and expunged, where the primary is", second.name)
	first.enroll(nil) // the hardware returns as a new node
	second.setCable(false)
	second.expunge()
	f.waitUntil(second.name+" is decommissioned", func() bool { return second.state() == api.NodeDecommissioned })
	three("three replicas are up without " + second.name)
	if output, err := second.exec("timeout", "5", "runuser", "-u", "postgres", "--", "psql", "-c", "insert into written values (-2)"); err == nil {
		t.Errorf("%s is cut off, and has taken a row: %s", second.name, output)
	}
	var third *realMachine
	f.waitUntil("another takes writes", func() bool { third = f.findPrimary(); return third != nil && third != second })
	w.finish(t)
	if f.query(third, "select count(*) from written where n = -1") != "1" {
		t.Error("the first row is missing")
	}
}
