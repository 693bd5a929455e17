package workloads_test

import (
	"crypto/rand"
	"database/sql"
	"encoding/hex"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/nodetest"
)

func TestClaimedBootIDDoesNotHideTheLastReplica(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		restartOn(p, "here")
		p.AddBootImage()
		own, liar := newAgentOn(p, 1, "here"), newAgentOn(p, 2, "here")
		p.ExecBehindItsBack(`UPDATE registrations SET source = CASE server_uuid WHEN '` + own.UUID + `' THEN '127.0.0.1' ELSE '203.0.113.9' END;
DELETE FROM recent_writes`) // so that the planner reads every node again
		p.WantErrorText(expungeAgent(p, own, true), "it runs the last replica")
		p.OK(expungeAgent(p, liar, false))
	})
}

func TestTokenHolderDoesNotInheritTheMasterKey(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx, node := p.Context(), p.EnrollByToken(1, "cp1", SampleSysinfo(1)).NodeID
		p.OK(ErrorOf(p.Admin.SetKeyHolder(ctx, node, true)))
		issued, err := p.Admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{AsNode: node})
		p.OK(err)
		machine := api.EnrollRequest{ServerUUID: SampleUUID(1), Hostname: "cp1", Sysinfo: SampleSysinfo(1)}
		p.OK(ErrorOf(nodetest.Enroll(ctx, p.Anonymous, issued.Token, machine)))
		if got := p.KeyHolder(node); got.State == api.HolderAllowed {
			p.Errorf("whoever presents the token and the UUID can fetch the master key: %+v", got)
		}
	})
}

func TestNodeThatLeavesDuringARotationStaysExposed(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	p.AddBootImage()
	ctx, h := p.Context(), newAgentOn(p, 1, "there")
	p.OK(ErrorOf(p.Admin.SetKeyHolder(ctx, h.Node, true)))
	rotated := make(chan error, 1)
	go func() { rotated <- ErrorOf(p.Admin.RotateMasterKey(ctx)) }()
	testbed.WaitFor(p, "the node could fetch the new key", func() bool {
		text, _ := os.ReadFile(filepath.Join(p.Dir, "master.key"))
		return len(strings.Fields(string(text))) == 2
	})
	p.OK(expungeAgent(p, h, false))
	p.OK(p.Control.Selfhost.SyncKeyHolders(ctx))
	p.OK(<-rotated)
	if !p.KeyHolder(h.Node).Exposed {
		t.Error("nothing asks for another rotation")
	}
	if after := MustCall(p, p.Admin.RotateMasterKey); len(after.Holders) > 0 {
		t.Errorf("after another rotation: %+v", after)
	}
}

// The first server already runs on PostgreSQL, gets a login of its own, and hands over.
func TestHandOverFromASharedLogin(t *testing.T) {
	t.Parallel()
	admin := NewPostgresURL(t)
	u, err := url.Parse(admin)
	if err != nil {
		t.Fatal(err)
	}
	database := "own" + u.Path[1:]
	own, err := selfhost.PrepareDatabase(t.Context(), admin, database)
	if err != nil {
		t.Fatal(err)
	}
	(&Server{TB: t, StoreURL: admin}).ExecBehindItsBack("ALTER ROLE " + database + " LOGIN PASSWORD 'shared-login'")
	u.User, u.Path = url.UserPassword(database, "shared-login"), "/"+database
	p := NewServer(t, u.String())
	restartOn(p, "first")
	p.AddBootImage()
	ctx, first := p.Context(), newAgentOn(p, 1, "first")
	p.OK(p.Control.Selfhost.SyncKeyHolders(ctx))
	p.StoreURL = own
	restartOn(p, "first")
	p.OK(p.Control.Selfhost.SyncKeyHolders(ctx))
	if login := p.KeyHolder(first.Node).Login; login == "" || !strings.Contains(own, login) {
		t.Errorf("the first node's login is recorded as %q, so its removal would not revoke it", login)
	}

	// This replica has no placement, as when its module has just been removed.
	next := newAgentOn(p, 2, "next")
	p.OK(ErrorOf(p.Admin.SetKeyHolder(ctx, next.Node, true)))
	setup, err := next.Client.LinkReplica(ctx, api.ReplicaRequest{Password: rand.Text()})
	p.OK(err)
	q := &Server{TB: t, Dir: t.TempDir(), StoreURL: setup.Store, Logged: new(testbed.Buffer), Now: p.Clock(), BootID: "next"}
	p.OK(os.WriteFile(filepath.Join(q.Dir, "master.key"), []byte(setup.MasterKeys), 0o600))
	q.Start()
	testbed.WaitFor(p, "it has reported", func() bool {
		return slices.ContainsFunc(MustCall(p, p.Admin.Replicas), func(r api.Replica) bool { return r.NodeID == next.Node })
	})
	p.WantErrorText(expungeAgent(p, first, false), "it runs the last replica")
}

func TestClaimingTheDatabaseAddressDoesNotPreventDisabling(t *testing.T) {
	t.Parallel()
	u, err := url.Parse(NewPostgresURL(t))
	if err != nil {
		t.Fatal(err)
	}
	addresses, _ := net.InterfaceAddrs()
	i := slices.IndexFunc(addresses, func(a net.Addr) bool { return a.(*net.IPNet).IP.IsGlobalUnicast() })
	if i < 0 {
		t.Skip("this machine has only loopback addresses")
	}
	address := addresses[i].(*net.IPNet).IP.String()
	l, err := net.Listen("tcp", net.JoinHostPort(address, "0"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go forwardOwnConnections(l, u.Host)
	u.Host = l.Addr().String()

	p := NewServer(t, u.String())
	p.AddBootImage()
	ctx, liar := p.Context(), newAgentOn(p, 1, "there")
	p.OK(liar.Client.LinkProfile(ctx, api.Profile{Facts: map[string]string{"address": address}}))
	p.WantErrorText(expungeAgent(p, liar, true), "it runs the control plane's database")
	p.OK(ErrorOf(p.Admin.TransitionRegistration(ctx, liar.UUID, lifecycle.Disable)))
}

func TestDeclaredDatabaseModuleCannotBeRemoved(t *testing.T) {
	t.Parallel()
	u, err := url.Parse(NewPostgresURL(t))
	if err != nil {
		t.Fatal(err)
	}
	p := NewServer(t, u.String())
	restartOn(p, "here")
	p.AddBootImage()
	ctx, own := p.Context(), newAgentOn(p, 1, "here")
	p.OK(own.Client.LinkProfile(ctx, api.Profile{Facts: map[string]string{"address": "192.0.2.1"}}))
	p.OK(own.Client.SetLinkOwned(ctx, []resource.Owned{}))
	sysinfo := inventory.Facts{UUID: own.UUID, CPUs: 1, MemoryMiB: 1024}.Sysinfo() // nothing is placed without an inventory
	p.OK(ErrorOf(p.Anonymous.WithToken(own.Key).Refresh(ctx, api.RefreshRequest{Sysinfo: sysinfo})))
	add := func(version int, fields string) error {
		m, err := module.Parse("db", fmt.Appendf(nil, `{"module": "db", "version": %d, "place": {"each_node": true}, "base": true, %s
			"resources": [{"service": {"name": "postgresql-16"}}]}`, version, fields))
		p.OK(err)
		return ErrorOf(p.Admin.AddModule(ctx, api.AddModuleRequest{Module: m, Confirm: []string{"db"}}))
	}
	waitForVersion := func(version int64) {
		testbed.WaitFor(p, "the module is placed", func() bool {
			id := MustCall(p, p.Admin.Target).ID
			if id == "" {
				return false
			}
			d, err := p.Admin.Blueprint(ctx, id)
			p.OK(err)
			b := d.Blueprint
			return len(b.Nodes) == 1 && len(b.Nodes[0].Placements) == 1 &&
				slices.ContainsFunc(b.Modules, func(m module.Module) bool { return m.Version == version })
		})
	}
	p.OK(add(1, ""))
	waitForVersion(1)
	p.WantCheck("database-module", "^warning: PostgreSQL runs on node .*, but no module there declares it")

	p.OK(add(2, `"database": {"port": `+u.Port()+`},`))
	waitForVersion(2)
	p.WantCheck("database-module", "^ok: module db runs the database")
	p.WantErrorText(p.Admin.RemoveModule(ctx, "db", "db"), "the control plane's database needs it")
	p.WantErrorText(add(3, ""), "keep this field")
	p.WantErrorText(add(3, `"database": {"port": 1},`), "keep this field")
}

// forwardOwnConnections ignores other machines, because the test's database needs no password.
func forwardOwnConnections(l net.Listener, to string) {
	for from, err := l.Accept(); err == nil; from, err = l.Accept() {
		go func(from net.Conn) {
			defer from.Close()
			if !from.RemoteAddr().(*net.TCPAddr).IP.Equal(l.Addr().(*net.TCPAddr).IP) {
				return
			}
			if server, err := net.Dial("tcp", to); err == nil {
				go func() { _, _ = io.Copy(server, from); server.Close() }()
				_, _ = io.Copy(from, server)
			}
		}(from)
	}
}

// A databaseFleet has three nodes, each with the module postgres on its first disk. No planner
// reacts to removals, as when they follow each other closely.
type databaseFleet struct {
	*Fixture
	nodes []*Agent
	disks []string
}

// newDatabaseFleet returns a store that reaches PostgreSQL through its socket, on the first node.
// The last dead nodes are disconnected.
func newDatabaseFleet(p *Server, dead int) (f databaseFleet) {
	p.AddBootImage()
	ctx := p.Context()
	b := &api.Blueprint{Modules: []module.Module{{Name: "postgres", Version: 1, Place: module.Rule{Replicas: 3},
		Database: &module.Database{Port: 5432}}}}
	for i, bootID := range []string{"here", "second", "third"} {
		h := newAgentOn(p, i+1, bootID)
		disks, err := p.Admin.Disks(ctx, api.DiskFilter{NodeID: h.Node})
		p.OK(err)
		f.nodes, f.disks = append(f.nodes, h), append(f.disks, disks.Items[0].ID)
		b.Nodes = append(b.Nodes, api.BlueprintNode{ID: h.Node,
			Placements: []api.BlueprintPlacement{{Placement: api.Placement{ID: h.Node, Module: "postgres", State: api.PlacementPlaced}, Version: 1, Disk: f.disks[i]}}})
	}
	m, err := module.Parse("one", []byte(OneModule)) // the planner is idle without a module
	p.OK(err)
	p.OK(ErrorOf(p.Admin.AddModule(ctx, api.AddModuleRequest{Module: m})))
	testbed.WaitFor(p, "there is a blueprint", func() bool { return MustCall(p, p.Admin.Target).ID != "" })
	raw, err := sql.Open("pgx", p.StoreURL)
	p.OK(err)
	defer raw.Close()
	var socket string
	p.OK(raw.QueryRow("SHOW unix_socket_directories").Scan(&socket))
	text, err := os.ReadFile(filepath.Join(p.Dir, "master.key"))
	p.OK(err)
	key, err := hex.DecodeString(strings.TrimSpace(string(text)))
	p.OK(err)
	fillLink := func(n *api.Node) {
		n.Link.Linked = n.Policy != api.PolicyExpunged && !slices.ContainsFunc(f.nodes[3-dead:], func(h *Agent) bool { return h.Node == n.ID })
	}
	f.Fixture, err = OpenFixture(ctx, store.Options{URL: p.StoreURL + "&host=" + socket, MasterKey: key, Self: store.Self{ReplicaID: "test", BootID: "here", FillLink: fillLink}})
	p.OK(err)
	p.Cleanup(func() { f.Close() })
	p.OK(p.Control.Close())
	p.OK(f.Read(ctx, "finding the target", func(r *db.ReadTx) error {
		target, err := store.FindTarget(r)
		b.ID = target.ID
		return err
	}))
	f.CachedTarget.Store(b)
	return f
}

func TestDatabaseKeepsItsMinimum(t *testing.T) {
	const refusal = "needs 2 placements of module postgres"
	run := func(name string, dead int, check func(p *Server, f databaseFleet)) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := NewServer(t, NewPostgresURL(t))
			check(p, newDatabaseFleet(p, dead))
		})
	}
	run("two disabled nodes", 0, func(p *Server, f databaseFleet) {
		disable := func(i int) error {
			return ErrorOf(f.At(p.Clock(), Ada).TransitionRegistration(p.Context(), f.nodes[i].UUID, lifecycle.Disable))
		}
		p.OK(disable(1))
		p.WantErrorText(disable(2), refusal)
	})
	run("two dead nodes", 2, func(p *Server, f databaseFleet) {
		expunge := func(off bool) error {
			return ErrorOf(f.Nodes.SaveExpunge(p.Context(), p.Clock(), Ada, f.nodes[2].Node, api.ExpungeRequest{Confirm: f.nodes[2].UUID, Reason: "test", ConfirmOff: off}))
		}
		p.WantErrorText(expunge(false), "expunge it with --confirm-off")
		p.OK(expunge(true))
	})
}
