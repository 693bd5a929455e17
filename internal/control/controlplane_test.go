package control_test

import (
	"crypto/rand"
	"database/sql"
	"encoding/base64"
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
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/enrolltoken"
)

func TestClaimedBootIDDoesNotHideTheLastReplica(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.restartOn("here")
		p.addBootImage()
		own, liar := p.newAgentOn(1, "here"), p.newAgentOn(2, "here")
		p.execBehindItsBack(`UPDATE registrations SET source = CASE server_uuid WHEN '` + own.uuid + `' THEN '127.0.0.1' ELSE '203.0.113.9' END`)
		p.wantErrorText(p.expungeAgent(own, true), "it runs the last replica")
		p.ok(p.expungeAgent(liar, false))
	})
}

func TestTokenHolderDoesNotInheritTheMasterKey(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx, node := p.Context(), p.enrollByToken(1, "cp1", testSysinfo(1)).NodeID
		p.ok(errorOf(p.admin.AllowKeyHolder(ctx, node)))
		issued, err := p.admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{AsNode: node})
		p.ok(err)
		token, err := enrolltoken.Decode(issued.Token)
		p.ok(err)
		p.ok(errorOf(p.anonymous.Enroll(ctx, api.EnrollRequest{TokenID: token.ID, Secret: base64.RawURLEncoding.EncodeToString(token.Secret),
			Nonce: strings.Repeat("cd", 16), ServerUUID: testUUID(1), Hostname: "cp1", Sysinfo: testSysinfo(1)})))
		if got := p.keyHolder(node); got.State == api.HolderAllowed {
			p.Errorf("whoever presents the token and the UUID can fetch the master key: %+v", got)
		}
	})
}

func TestNodeThatLeavesDuringARotationStaysExposed(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	p.addBootImage()
	ctx, h := p.Context(), p.newAgentOn(1, "there")
	p.ok(errorOf(p.admin.AllowKeyHolder(ctx, h.node)))
	rotated := make(chan error, 1)
	go func() { rotated <- errorOf(p.admin.RotateMasterKey(ctx)) }()
	p.pollUntil("the node could fetch the new key", func() bool {
		text, _ := os.ReadFile(filepath.Join(p.dir, "master.key"))
		return len(strings.Fields(string(text))) == 2
	})
	p.ok(p.expungeAgent(h, false))
	p.ok(p.c.Selfhost.SyncKeyHolders(ctx))
	p.ok(<-rotated)
	if !p.keyHolder(h.node).Exposed {
		t.Error("nothing asks for another rotation")
	}
	if after := must(p, p.admin.RotateMasterKey); len(after.Holders) > 0 {
		t.Errorf("after another rotation: %+v", after)
	}
}

// The first server already runs on PostgreSQL, gets a login of its own, and hands over.
func TestHandOverFromASharedLogin(t *testing.T) {
	t.Parallel()
	admin := postgresURL(t)
	u, err := url.Parse(admin)
	if err != nil {
		t.Fatal(err)
	}
	database := "own" + u.Path[1:]
	own, err := selfhost.PrepareDatabase(t.Context(), admin, database)
	if err != nil {
		t.Fatal(err)
	}
	(&testServer{TB: t, store: admin}).execSQL(admin, "ALTER ROLE "+database+" LOGIN PASSWORD 'shared-login'")
	u.User, u.Path = url.UserPassword(database, "shared-login"), "/"+database
	p := newTestServer(t, u.String())
	p.restartOn("first")
	p.addBootImage()
	ctx, first := p.Context(), p.newAgentOn(1, "first")
	p.ok(p.c.Selfhost.SyncKeyHolders(ctx))
	p.store = own
	p.restartOn("first")
	p.ok(p.c.Selfhost.SyncKeyHolders(ctx))
	if login := p.keyHolder(first.node).Login; login == "" || !strings.Contains(own, login) {
		t.Errorf("the first node's login is recorded as %q, so its removal would not revoke it", login)
	}

	// This replica has no placement, as when its module has just been removed.
	next := p.newAgentOn(2, "next")
	p.ok(errorOf(p.admin.AllowKeyHolder(ctx, next.node)))
	setup, err := next.c.LinkReplica(ctx, api.ReplicaRequest{Password: rand.Text()})
	p.ok(err)
	q := &testServer{TB: t, dir: t.TempDir(), store: setup.Store, log: new(lockedBuffer), now: p.clock(), bootID: "next"}
	p.ok(os.WriteFile(filepath.Join(q.dir, "master.key"), []byte(setup.MasterKeys), 0o600))
	q.start()
	p.pollUntil("it has reported", func() bool {
		return slices.ContainsFunc(must(p, p.admin.Replicas), func(r api.Replica) bool { return r.NodeID == next.node })
	})
	p.wantErrorText(p.expungeAgent(first, false), "it runs the last replica")
}

func TestClaimingTheDatabaseAddressDoesNotPreventDisabling(t *testing.T) {
	t.Parallel()
	u, err := url.Parse(postgresURL(t))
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

	p := newTestServer(t, u.String())
	p.addBootImage()
	ctx, liar := p.Context(), p.newAgentOn(1, "there")
	p.ok(liar.c.LinkProfile(ctx, api.Profile{Facts: map[string]string{"address": address}}))
	p.wantErrorText(p.expungeAgent(liar, true), "it runs the control plane's database")
	p.ok(errorOf(p.admin.TransitionRegistration(ctx, liar.uuid, lifecycle.Disable)))
}

func TestDeclaredDatabaseModuleCannotBeRemoved(t *testing.T) {
	t.Parallel()
	u, err := url.Parse(postgresURL(t))
	if err != nil {
		t.Fatal(err)
	}
	p := newTestServer(t, u.String())
	p.restartOn("here")
	p.addBootImage()
	ctx, own := p.Context(), p.newAgentOn(1, "here")
	p.ok(own.c.LinkProfile(ctx, api.Profile{Facts: map[string]string{"address": "192.0.2.1"}}))
	p.ok(own.c.SetLinkOwned(ctx, []resource.Owned{}))
	add := func(version int, fields string) error {
		m, err := module.Parse("db", fmt.Appendf(nil, `{"module": "db", "version": %d, "place": {"each_node": true}, "base": true, %s
			"resources": [{"service": {"name": "postgresql-16"}}]}`, version, fields))
		p.ok(err)
		return errorOf(p.admin.AddModule(ctx, api.AddModuleRequest{Module: m, Confirm: []string{"db"}}))
	}
	waitForVersion := func(version int64) {
		p.pollUntil("the module is placed", func() bool {
			id := must(p, p.admin.Target).ID
			if id == "" {
				return false
			}
			d, err := p.admin.Blueprint(ctx, id)
			p.ok(err)
			b := d.Blueprint
			return len(b.Nodes) == 1 && len(b.Nodes[0].Placements) == 1 &&
				slices.ContainsFunc(b.Modules, func(m module.Module) bool { return m.Version == version })
		})
	}
	p.ok(add(1, ""))
	waitForVersion(1)
	p.wantCheck("database-module", "^warning: PostgreSQL runs on node .*, but no module there declares it")

	p.ok(add(2, `"database": {"port": `+u.Port()+`},`))
	waitForVersion(2)
	p.wantCheck("database-module", "^ok: module db runs the database")
	p.wantErrorText(p.admin.RemoveModule(ctx, "db", "db"), "the control plane's database needs it")
	p.wantErrorText(add(3, ""), "keep this field")
	p.wantErrorText(add(3, `"database": {"port": 1},`), "keep this field")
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
	*fleet.Fleet
	nodes []*testAgent
	disks []string
}

// newDatabaseFleet returns a store that reaches PostgreSQL through its socket, on the first node.
// The last dead nodes are disconnected.
func newDatabaseFleet(p *testServer, dead int) (f databaseFleet) {
	p.addBootImage()
	ctx := p.Context()
	b := &api.Blueprint{Modules: []module.Module{{Name: "postgres", Version: 1, Place: module.Rule{Replicas: 3},
		Database: &module.Database{Port: 5432}}}}
	for i, bootID := range []string{"here", "second", "third"} {
		h := p.newAgentOn(i+1, bootID)
		disks, err := p.admin.Disks(ctx, api.DiskFilter{NodeID: h.node})
		p.ok(err)
		f.nodes, f.disks = append(f.nodes, h), append(f.disks, disks.Items[0].ID)
		b.Nodes = append(b.Nodes, api.BlueprintNode{ID: h.node,
			Placements: []api.BlueprintPlacement{{Placement: api.Placement{ID: h.node, Module: "postgres", State: api.PlacementPlaced}, Version: 1, Disk: f.disks[i]}}})
	}
	m, err := module.Parse("one", []byte(oneModule)) // the planner is idle without a module
	p.ok(err)
	p.ok(errorOf(p.admin.AddModule(ctx, api.AddModuleRequest{Module: m})))
	p.pollUntil("there is a blueprint", func() bool { return must(p, p.admin.Target).ID != "" })
	raw, err := sql.Open("pgx", p.store)
	p.ok(err)
	defer raw.Close()
	var socket string
	p.ok(raw.QueryRow("SHOW unix_socket_directories").Scan(&socket))
	text, err := os.ReadFile(filepath.Join(p.dir, "master.key"))
	p.ok(err)
	key, err := hex.DecodeString(strings.TrimSpace(string(text)))
	p.ok(err)
	fillLink := func(n *api.Node) {
		n.Link.Linked = n.Policy != api.PolicyExpunged && !slices.ContainsFunc(f.nodes[3-dead:], func(h *testAgent) bool { return h.node == n.ID })
	}
	f.Fleet, err = fleet.Open(ctx, store.Options{URL: p.store + "&host=" + socket, MasterKey: key, Self: store.Self{ReplicaID: "test", BootID: "here", FillLink: fillLink}})
	p.ok(err)
	p.Cleanup(func() { f.Close() })
	p.ok(p.c.Close())
	p.ok(f.Read(ctx, "finding the target", func(r *db.ReadTx) error {
		target, err := store.FindTarget(r)
		b.ID = target.ID
		return err
	}))
	f.CachedTarget.Store(b)
	return f
}

func TestDatabaseKeepsItsMinimum(t *testing.T) {
	const refusal = "needs 2 placements of module postgres"
	run := func(name string, dead int, check func(p *testServer, f databaseFleet)) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := newTestServer(t, postgresURL(t))
			check(p, newDatabaseFleet(p, dead))
		})
	}
	run("two disabled nodes", 0, func(p *testServer, f databaseFleet) {
		disable := func(i int) error {
			return errorOf(f.At(p.clock(), ada).TransitionRegistration(p.Context(), f.nodes[i].uuid, lifecycle.Disable))
		}
		p.ok(disable(1))
		p.wantErrorText(disable(2), refusal)
	})
	run("two dead nodes", 2, func(p *testServer, f databaseFleet) {
		expunge := func(off bool) error {
			return errorOf(f.Nodes.SaveExpunge(p.Context(), p.clock(), ada, f.nodes[2].node, api.ExpungeRequest{Confirm: f.nodes[2].uuid, Reason: "test", ConfirmOff: off}))
		}
		p.wantErrorText(expunge(false), "expunge it with --confirm-off")
		p.ok(expunge(true))
	})
}
