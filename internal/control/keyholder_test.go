package control_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/domain/lifecycle"
)

// newAgentOn returns a connected node whose kernel has a boot ID.
func (p *testServer) newAgentOn(n int, bootID string) *testAgent {
	p.Helper()
	h := p.newAgent(n)
	_, err := h.c.LinkNext(p.Context(), api.LinkPoll{Version: "1", Capability: api.Capability, BootID: bootID, Busy: true})
	p.ok(err)
	p.ok(p.c.Delivery.SaveLinks(p.Context()))
	return h
}

func (p *testServer) restartOn(bootID string) {
	p.ok(p.c.Close())
	p.bootID = bootID
	p.start()
	p.login()
	p.connectBooter()
	p.full = p.newKeyClient(api.ScopeFull)
}

func (p *testServer) keyHolder(node string) api.KeyHolder {
	p.Helper()
	all := must(p, p.admin.MasterKey).Holders
	if i := slices.IndexFunc(all, func(h api.KeyHolder) bool { return h.NodeID == node }); i >= 0 {
		return all[i]
	}
	return api.KeyHolder{}
}

func (p *testServer) wantErrorText(err error, text string) {
	p.Helper()
	if err == nil || !strings.Contains(fmt.Sprintf("%v %+v", err, err), text) {
		p.Fatalf("got %v, want a refusal with %q", err, text)
	}
}

func (p *testServer) expungeAgent(h *testAgent, confirmOff bool) error {
	_, err := p.admin.ExpungeNode(p.Context(), h.node, api.ExpungeRequest{Confirm: h.uuid, Reason: "test", ConfirmOff: confirmOff})
	return err
}

func TestLastReplicaCannotBeRemoved(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.restartOn("here")
		p.addBootImage()
		ctx, own, other := p.Context(), p.newAgentOn(1, "here"), p.newAgentOn(2, "there")
		head := p.auditHead()
		_, removed := p.full.TransitionNode(ctx, own.node, lifecycle.GracefulRemove)
		_, disabled := p.full.TransitionRegistration(ctx, own.uuid, lifecycle.Disable)
		_, reset := p.admin.TransitionRegistration(ctx, own.uuid, lifecycle.FactoryReset)
		for _, err := range []error{removed, disabled, reset, p.expungeAgent(own, false), p.expungeAgent(own, true)} {
			p.wantErrorText(err, "it runs the last replica")
		}
		if p.auditHead() != head {
			p.Error("a refused removal changed something")
		}
		p.ok(p.expungeAgent(other, false))

		// After a boot, the agent's last report has another boot ID.
		p.ok(p.c.Selfhost.SyncKeyHolders(ctx))
		p.restartOn("here again")
		p.advance(time.Hour)
		p.wantErrorText(p.expungeAgent(own, false), "if the node is dead, expunge it with --confirm-off")
		p.ok(p.expungeAgent(own, true))
	})
}

func TestOnlyAnAdminGivesOutTheMasterKey(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		ctx, h := p.Context(), p.newAgentOn(1, "there")
		_, err := p.full.AllowKeyHolder(ctx, h.node)
		p.wantProblem(err, api.CodeForbidden)
		_, err = p.full.RotateMasterKey(ctx)
		p.wantProblem(err, api.CodeForbidden)
		_, err = h.c.LinkReplica(ctx, api.ReplicaRequest{Password: rand.Text()})
		p.wantProblem(err, api.CodeForbidden)
		_, err = h.c.LinkReplicaProgram(ctx)
		p.wantProblem(err, api.CodeForbidden)

		_, err = p.admin.AllowKeyHolder(ctx, h.node)
		p.ok(err)
		_, err = h.c.LinkReplica(ctx, api.ReplicaRequest{Password: rand.Text()})
		p.wantErrorText(err, "musterd prepare-database")
		_, err = p.full.TransitionRegistration(ctx, h.uuid, lifecycle.Disable)
		p.ok(err)
		p.ok(p.c.Selfhost.SyncKeyHolders(ctx))
		if got := p.keyHolder(h.node); got.State != api.HolderReleased || !got.Exposed {
			p.Errorf("a disabled node: %+v", got)
		}
		_, err = p.admin.AllowKeyHolder(ctx, h.node)
		p.wantErrorText(err, "it is disabled")
		prompted := func() bool {
			return slices.ContainsFunc(p.fleetStatus().Attention, func(a api.AttentionItem) bool { return a.Command == "muster master-key rotate" })
		}
		p.pollUntil("the status asks for a rotation", prompted)
		if p.store != "" { // TestExpungedReplicaLosesAccess rotates there
			return
		}
		before := must(p, p.admin.MasterKey)
		if after := must(p, p.admin.RotateMasterKey); after.Fingerprint == before.Fingerprint || len(after.Holders) > 0 || after.Unfinished {
			p.Errorf("after the rotation: %+v", after)
		}
		p.pollUntil("the status no longer asks for a rotation", func() bool { return !prompted() })
		p.restartOn("")
	})
}

func TestExpungedReplicaLosesAccess(t *testing.T) {
	t.Parallel()
	admin, err := url.Parse(postgresURL(t))
	if err != nil {
		t.Fatal(err)
	}
	first, err := selfhost.PrepareDatabase(t.Context(), admin.String(), "own"+admin.Path[1:])
	if err != nil {
		t.Fatal(err)
	}
	p := newTestServer(t, first)
	p.addBootImage()
	ctx, lost, stays := p.Context(), p.newAgentOn(1, "lost"), p.newAgentOn(2, "stays")
	startReplica := func(h *testAgent, bootID string) *testServer {
		_, err := p.admin.AllowKeyHolder(ctx, h.node)
		p.ok(err)
		setup, err := h.c.LinkReplica(ctx, api.ReplicaRequest{Password: rand.Text()})
		p.ok(err)
		q := &testServer{TB: t, dir: t.TempDir(), store: setup.Store, log: new(lockedBuffer), now: p.clock(), bootID: bootID}
		p.ok(os.WriteFile(filepath.Join(q.dir, "master.key"), []byte(setup.MasterKeys), 0o600))
		p.addSecrets(strings.TrimSpace(setup.MasterKeys))
		q.start()
		return q
	}
	expunged, kept := startReplica(lost, "lost"), startReplica(stays, "stays")
	p.pollUntil("all replicas have reported", func() bool { return len(must(p, p.admin.Replicas)) == 3 })
	session, err := pgx.Connect(ctx, expunged.store)
	p.ok(err)
	defer session.Close(context.Background())
	if _, err := session.Exec(ctx, "SELECT muster_logins.set_login('muster', 'x')"); err == nil {
		t.Error("a replica can set the password of another role")
	}
	if _, err := session.Exec(ctx, "SELECT rolpassword FROM pg_authid"); err == nil {
		t.Error("a replica can read the other replicas' verifiers")
	}

	p.ok(p.expungeAgent(lost, false))
	p.pollUntil("its access has ended", func() bool { return p.keyHolder(lost.node).State == api.HolderReleased })
	if session.Ping(ctx) == nil {
		t.Error("its session is still open")
	}
	_, err = pgx.Connect(ctx, expunged.store)
	p.wantErrorText(err, "password authentication failed")
	if all := must(p, p.admin.Replicas); len(all) != 2 {
		t.Errorf("the expunged replica is still advertised: %+v", all)
	}

	p.pollUntil("the key is rotated", func() bool { _, err := p.admin.RotateMasterKey(ctx); return err == nil })
	keysOf := func(q *testServer) []string {
		text, err := os.ReadFile(filepath.Join(q.dir, "master.key"))
		p.ok(err)
		return strings.Fields(string(text))
	}
	if keys := keysOf(p); len(keys) != 2 || !slices.Equal(keysOf(kept), keys) || !slices.Equal(keysOf(expunged), keys[:1]) {
		t.Error("the new key must reach exactly the replicas that stay")
	}
	p.ok(kept.c.Ready(ctx))
	if setup, err := stays.c.LinkReplica(ctx, api.ReplicaRequest{Password: rand.Text()}); err != nil || !slices.Equal(strings.Fields(setup.MasterKeys), keysOf(p)[1:]) {
		t.Errorf("a replica that starts now must get only the new key: %v", err)
	}
}

// The test's PostgreSQL is on this machine, and so on the node that has this boot ID.
func TestDatabaseNodeCannotBeRemoved(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	p.restartOn("here")
	p.addBootImage()
	own := p.newAgentOn(1, "here")
	p.replica()
	p.pollUntil("both replicas have reported", func() bool { return len(must(p, p.admin.Replicas)) == 2 })
	p.wantErrorText(p.expungeAgent(own, true), "it runs the control plane's database")
	_, err := p.admin.AllowKeyHolder(p.Context(), own.node)
	p.wantErrorText(err, "installed by hand")
}

func TestControlPlaneModuleMustSurviveAColdStart(t *testing.T) {
	for _, fields := range []string{`{"replicas": 1, "control_plane": true}`, `{"each_node": true, "control_plane": true}`,
		`{"replicas": 3, "minimum": 0, "control_plane": true}`, `{"replicas": 3, "control_plane": true}, "moves": "restart"`} {
		_, err := module.Parse("m", []byte(`{"module": "m", "version": 1, "place": `+fields+`, "resources": [{"service": {"name": "musterd"}}]}`))
		if err == nil || !strings.Contains(err.Error(), "place.control_plane") {
			t.Errorf("%s: %v", fields, err)
		}
	}
}
