package machines_test

import (
	"context"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

// A long poll on a claim at one replica sees a drain requested at another, and an
// operator can break a claim that an API key created.
func TestClaimAcrossControlPlanes(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	p.AddBootImage()
	m := p.NewBareMachine(1)
	m.ReportSighting()
	p.OK(m.Complete(m.OpenBundle(m.StartSetup().Attempt)))
	q := p.Replica()
	ctx := p.Context()
	node := MustList(p, p.Admin.Nodes)[0].ID
	c := MustCall(p, func(ctx context.Context) (api.Claim, error) {
		return p.Full.AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "kubernetes/prod", Lease: 60})
	})
	_, err := p.NewKeyClient(api.ScopeReadOnly).AddClaim(ctx, api.CreateClaimRequest{NodeID: node, Holder: "nomad"})
	p.WantProblem(err, api.CodeForbidden)

	var received api.Claim
	var wg sync.WaitGroup
	wg.Go(func() {
		received, err = q.Admin.Claim(ctx, c.ID, api.ClaimWait{Unless: api.ClaimActive, Wait: time.Minute})
	})
	MustCall(p, func(ctx context.Context) (api.Node, error) {
		return p.Admin.TransitionNode(ctx, node, "graceful_remove")
	})
	wg.Wait()
	p.OK(err)
	if received.State != api.ClaimDraining || received.StateReason == "" {
		t.Errorf("%+v", received)
	}

	_, err = p.Full.BreakClaim(ctx, c.ID, api.ClaimBreak{Reason: "it is gone"})
	p.WantProblem(err, api.CodeForbidden) // requires an operator
	broken := MustCall(p, func(ctx context.Context) (api.Claim, error) {
		return q.Admin.BreakClaim(ctx, c.ID, api.ClaimBreak{Reason: "that cluster is gone"})
	})
	if broken.Ended != api.ClaimBroken {
		t.Errorf("%+v", broken)
	}
	_, err = p.Full.RenewClaim(ctx, c.ID, api.ClaimRenewal{})
	p.WantProblem(err, api.CodeConflict)
}

// The example requests in docs/how-to/integrate-a-scheduler.md succeed.
func TestClaimsPage(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../../docs/how-to/integrate-a-scheduler.md")
	if err != nil {
		t.Fatal(err)
	}
	p := NewServer(t, "")
	p.AddBootImage()
	m := p.NewBareMachine(1)
	m.ReportSighting()
	p.OK(m.Complete(m.OpenBundle(m.StartSetup().Attempt)))
	k := MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
		return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeClaims})
	})
	node, claim := MustList(p, p.Admin.Nodes)[0].ID, "none yet"
	examples := regexp.MustCompile("(?s)```http\n(\\S+) (\\S+)\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	if len(examples) != 5 {
		t.Errorf("%d examples", len(examples))
	}
	for _, e := range examples {
		in := strings.NewReplacer("NODE", node, "CLAIM", claim)
		if code, problem := p.RawRequest(e[1], in.Replace(e[2]), k.Secret, in.Replace(e[3])); code >= 300 {
			t.Errorf("%s %s: %d %+v", e[1], e[2], code, problem)
		}
		for _, c := range MustCall(p, func(ctx context.Context) ([]api.Claim, error) { return api.All(ctx, p.Admin.Claims, api.ClaimFilter{}) }) {
			claim = c.ID
		}
	}
	if c := MustCall(p, func(ctx context.Context) (api.Claim, error) { return p.Admin.Claim(ctx, claim, api.ClaimWait{}) }); c.Ended != api.ClaimReleasedByOwner {
		t.Errorf("%+v", c)
	}
}
