package controlplane_test

import (
	"context"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func TestRepeatedRefusalsAreCounted(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	refuse := func(n int) {
		for range n {
			p.WantProblem(ErrorOf(p.Full.CreateKey(p.Context(), api.CreateKeyRequest{Scope: api.ScopeFull})), api.CodeForbidden)
		}
	}
	refuse(1)
	first, _ := p.NextRefusal(0, "create-key")
	refuse(30)
	p.Advance(time.Minute)
	second, d := p.NextRefusal(first.Seq, "create-key")
	if d.Count != 30 {
		t.Errorf("after the interval: %s", second.Detail)
	}
	refuse(4)
	p.OK(p.Control.Close())
	p.Start()
	p.Admin = p.Anonymous.WithToken(MustCall(p, func(ctx context.Context) (api.Token, error) { return p.Anonymous.Login(ctx, p.FirstLogin) }).Token)
	if third, d := p.NextRefusal(second.Seq, "create-key"); d.Count != 4 {
		t.Errorf("after a shutdown: %s", third.Detail)
	}
}
