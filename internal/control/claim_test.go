package control_test

import (
	"context"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
)

// A long poll on a claim at one replica sees a drain requested at another, and an
// operator can break a claim that an API key created.
func TestClaimAcrossControlPlanes(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	p.addBootImage()
	m := p.newBareMachine(1)
	m.reportSighting()
	p.ok(m.complete(m.openBundle(m.startSetup().Epoch)))
	q := p.replica()
	ctx := p.Context()
	node := mustList(p, p.admin.Nodes)[0].ID
	c := must(p, func(ctx context.Context) (api.Claim, error) {
		return p.full.AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod", Lease: 60})
	})
	_, err := p.newKeyClient(api.ScopeReadOnly).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "nomad"})
	p.wantProblem(err, api.CodeForbidden)

	var received api.Claim
	var wg sync.WaitGroup
	wg.Go(func() {
		received, err = q.admin.Claim(ctx, c.ID, api.ClaimWait{Unless: api.ClaimHeld, Wait: time.Minute})
	})
	must(p, func(ctx context.Context) (api.Node, error) {
		return p.admin.TransitionNode(ctx, node, "graceful_remove")
	})
	wg.Wait()
	p.ok(err)
	if received.State != api.ClaimDraining || received.StateReason == "" {
		t.Errorf("%+v", received)
	}

	_, err = p.full.BreakClaim(ctx, c.ID, api.ClaimBreak{Reason: "it is gone"})
	p.wantProblem(err, api.CodeForbidden) // requires an operator
	broken := must(p, func(ctx context.Context) (api.Claim, error) {
		return q.admin.BreakClaim(ctx, c.ID, api.ClaimBreak{Reason: "that cluster is gone"})
	})
	if broken.Ended != api.ClaimBroken {
		t.Errorf("%+v", broken)
	}
	_, err = p.full.RenewClaim(ctx, c.ID, api.ClaimRenewal{})
	p.wantProblem(err, api.CodeConflict)
}

// The example requests in docs/how-to/integrate-a-scheduler.md succeed.
func TestClaimsPage(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/how-to/integrate-a-scheduler.md")
	if err != nil {
		t.Fatal(err)
	}
	p := newTestServer(t, "")
	p.addBootImage()
	m := p.newBareMachine(1)
	m.reportSighting()
	p.ok(m.complete(m.openBundle(m.startSetup().Epoch)))
	k := must(p, func(ctx context.Context) (api.CreatedKey, error) {
		return p.admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeClaims})
	})
	node, claim := mustList(p, p.admin.Nodes)[0].ID, "none yet"
	examples := regexp.MustCompile("(?s)```http\n(\\S+) (\\S+)\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	if len(examples) != 5 {
		t.Errorf("%d examples", len(examples))
	}
	for _, e := range examples {
		in := strings.NewReplacer("NODE", node, "CLAIM", claim)
		if code, problem := p.rawRequest(e[1], in.Replace(e[2]), k.Secret, in.Replace(e[3])); code >= 300 {
			t.Errorf("%s %s: %d %+v", e[1], e[2], code, problem)
		}
		for _, c := range must(p, func(ctx context.Context) ([]api.Claim, error) { return api.All(ctx, p.admin.Claims, api.ClaimFilter{}) }) {
			claim = c.ID
		}
	}
	if c := must(p, func(ctx context.Context) (api.Claim, error) { return p.admin.Claim(ctx, claim, api.ClaimWait{}) }); c.Ended != api.ClaimReleasedByOwner {
		t.Errorf("%+v", c)
	}
}
