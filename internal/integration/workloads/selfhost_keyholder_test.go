package workloads_test

import (
	"context"
	"crypto/rand"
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
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/testbed"
)

// newAgentOn returns a connected node whose kernel has a boot ID.
func newAgentOn(p *Server, n int, bootID string) *Agent {
	p.Helper()
	h := p.NewAgent(n)
	_, err := h.Client.LinkNext(p.Context(), api.LinkPoll{Version: "1", Capability: api.Capability, BootID: bootID, Busy: true})
	p.OK(err)
	p.OK(p.Control.Delivery.SaveLinks(p.Context()))
	return h
}

func restartOn(p *Server, bootID string) {
	p.OK(p.Control.Close())
	p.BootID = bootID
	p.Start()
	p.Login()
	p.ConnectBooter()
	p.Full = p.NewKeyClient(api.ScopeFull)
}

func expungeAgent(p *Server, h *Agent, confirmOff bool) error {
	_, err := p.Admin.ExpungeNode(p.Context(), h.Node, api.ExpungeRequest{Confirm: h.UUID, Reason: "test", ConfirmOff: confirmOff})
	return err
}

func TestLastReplicaCannotBeRemoved(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		restartOn(p, "here")
		p.AddBootImage()
		ctx, own, other := p.Context(), newAgentOn(p, 1, "here"), newAgentOn(p, 2, "there")
		head := p.AuditHead()
		_, removed := p.Full.TransitionNode(ctx, own.Node, lifecycle.GracefulRemove)
		_, disabled := p.Full.TransitionRegistration(ctx, own.UUID, lifecycle.Disable)
		_, reset := p.Admin.TransitionRegistration(ctx, own.UUID, lifecycle.FactoryReset)
		for _, err := range []error{removed, disabled, reset, expungeAgent(p, own, false), expungeAgent(p, own, true)} {
			p.WantErrorText(err, "it runs the last replica")
		}
		if p.AuditHead() != head {
			p.Error("a refused removal changed something")
		}
		p.OK(expungeAgent(p, other, false))

		// After a boot, the agent's last report has another boot ID.
		p.OK(p.Control.Selfhost.SyncKeyHolders(ctx))
		restartOn(p, "here again")
		p.Advance(time.Hour)
		p.WantErrorText(expungeAgent(p, own, false), "if the node is dead, expunge it with --confirm-off")
		p.OK(expungeAgent(p, own, true))
	})
}

func TestOnlyAnAdminGivesOutTheMasterKey(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		ctx, h := p.Context(), newAgentOn(p, 1, "there")
		_, err := p.Full.SetKeyHolder(ctx, h.Node, true)
		p.WantProblem(err, api.CodeForbidden)
		_, err = p.Full.RotateMasterKey(ctx)
		p.WantProblem(err, api.CodeForbidden)
		_, err = h.Client.LinkReplica(ctx, api.ReplicaRequest{Password: rand.Text()})
		p.WantProblem(err, api.CodeForbidden)
		_, err = h.Client.LinkReplicaProgram(ctx)
		p.WantProblem(err, api.CodeForbidden)

		_, err = p.Admin.SetKeyHolder(ctx, h.Node, true)
		p.OK(err)
		_, err = h.Client.LinkReplica(ctx, api.ReplicaRequest{Password: rand.Text()})
		p.WantErrorText(err, "musterd prepare-database")
		_, err = p.Full.TransitionRegistration(ctx, h.UUID, lifecycle.Disable)
		p.OK(err)
		p.OK(p.Control.Selfhost.SyncKeyHolders(ctx))
		if got := p.KeyHolder(h.Node); got.State != api.HolderReleased || !got.Exposed {
			p.Errorf("a disabled node: %+v", got)
		}
		_, err = p.Admin.SetKeyHolder(ctx, h.Node, true)
		p.WantErrorText(err, "it is disabled")
		prompted := func() bool {
			return slices.ContainsFunc(p.FleetStatus().Attention, func(a api.AttentionItem) bool { return a.Command == "muster admin master-key rotate" })
		}
		testbed.WaitFor(p, "the status asks for a rotation", prompted)
		if p.StoreURL != "" { // TestExpungedReplicaLosesAccess rotates there
			return
		}
		before := MustCall(p, p.Admin.MasterKey)
		if after := MustCall(p, p.Admin.RotateMasterKey); after.Fingerprint == before.Fingerprint || len(after.Holders) > 0 || after.Unfinished {
			p.Errorf("after the rotation: %+v", after)
		}
		testbed.WaitFor(p, "the status no longer asks for a rotation", func() bool { return !prompted() })
		restartOn(p, "")
	})
}

func TestRotationMayFollowARemovalAtOnce(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	p.AddBootImage()
	ctx, h := p.Context(), newAgentOn(p, 1, "there")
	_, err := p.Admin.SetKeyHolder(ctx, h.Node, true)
	p.OK(err)
	p.OK(expungeAgent(p, h, false))

	if _, err := p.Admin.RotateMasterKey(ctx); err != nil {
		t.Errorf("RotateMasterKey right after an expunge: %v, want success", err)
	}
}

func TestExpungedReplicaLosesAccess(t *testing.T) {
	t.Parallel()
	admin, err := url.Parse(NewPostgresURL(t))
	if err != nil {
		t.Fatal(err)
	}
	first, err := selfhost.PrepareDatabase(t.Context(), admin.String(), "own"+admin.Path[1:])
	if err != nil {
		t.Fatal(err)
	}
	p := NewServer(t, first)
	p.AddBootImage()
	ctx, lost, stays := p.Context(), newAgentOn(p, 1, "lost"), newAgentOn(p, 2, "stays")
	startReplica := func(h *Agent, bootID string) *Server {
		_, err := p.Admin.SetKeyHolder(ctx, h.Node, true)
		p.OK(err)
		setup, err := h.Client.LinkReplica(ctx, api.ReplicaRequest{Password: rand.Text()})
		p.OK(err)
		q := &Server{TB: t, Dir: t.TempDir(), StoreURL: setup.Store, Logged: new(testbed.Buffer), Now: p.Clock(), BootID: bootID}
		p.OK(os.WriteFile(filepath.Join(q.Dir, "master.key"), []byte(setup.MasterKeys), 0o600))
		p.AddSecrets(strings.TrimSpace(setup.MasterKeys))
		q.Start()
		return q
	}
	expunged, kept := startReplica(lost, "lost"), startReplica(stays, "stays")
	testbed.WaitFor(p, "all replicas have reported", func() bool { return len(MustCall(p, p.Admin.Replicas)) == 3 })
	session, err := pgx.Connect(ctx, expunged.StoreURL)
	p.OK(err)
	defer session.Close(context.Background())
	if _, err := session.Exec(ctx, "SELECT muster_logins.set_login('muster', 'x')"); err == nil {
		t.Error("a replica can set the password of another role")
	}
	if _, err := session.Exec(ctx, "SELECT rolpassword FROM pg_authid"); err == nil {
		t.Error("a replica can read the other replicas' verifiers")
	}

	p.OK(expungeAgent(p, lost, false))
	testbed.WaitFor(p, "its access has ended", func() bool { return p.KeyHolder(lost.Node).State == api.HolderReleased })
	if session.Ping(ctx) == nil {
		t.Error("its session is still open")
	}
	_, err = pgx.Connect(ctx, expunged.StoreURL)
	p.WantErrorText(err, "password authentication failed")
	if all := MustCall(p, p.Admin.Replicas); len(all) != 2 {
		t.Errorf("the expunged replica is still advertised: %+v", all)
	}

	testbed.WaitFor(p, "the key is rotated", func() bool { _, err := p.Admin.RotateMasterKey(ctx); return err == nil })
	keysOf := func(q *Server) []string {
		text, err := os.ReadFile(filepath.Join(q.Dir, "master.key"))
		p.OK(err)
		return strings.Fields(string(text))
	}
	if keys := keysOf(p); len(keys) != 2 || !slices.Equal(keysOf(kept), keys) || !slices.Equal(keysOf(expunged), keys[:1]) {
		t.Error("the new key must reach exactly the replicas that stay")
	}
	p.OK(kept.Control.Ready(ctx))
	if setup, err := stays.Client.LinkReplica(ctx, api.ReplicaRequest{Password: rand.Text()}); err != nil || !slices.Equal(strings.Fields(setup.MasterKeys), keysOf(p)[1:]) {
		t.Errorf("a replica that starts now must get only the new key: %v", err)
	}
}

// The test's PostgreSQL is on this machine, and so on the node that has this boot ID.
func TestDatabaseNodeCannotBeRemoved(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	restartOn(p, "here")
	p.AddBootImage()
	own := newAgentOn(p, 1, "here")
	p.Replica()
	testbed.WaitFor(p, "both replicas have reported", func() bool { return len(MustCall(p, p.Admin.Replicas)) == 2 })
	p.WantErrorText(expungeAgent(p, own, true), "it runs the control plane's database")
	_, err := p.Admin.SetKeyHolder(p.Context(), own.Node, true)
	p.WantErrorText(err, "installed by hand")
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
