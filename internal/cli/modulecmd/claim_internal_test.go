package modulecmd

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// noon is the fixed current time of the tests.
var noon = time.Date(2026, 11, 30, 12, 0, 0, 0, time.UTC)

// The end of a claim is also correct when the claim is overdue.
func TestClaimEnd(t *testing.T) {
	given := noon.Add(9 * time.Minute)
	for _, c := range []struct {
		expires time.Duration
		given   *time.Time
		state   api.ClaimState
		want    string
	}{
		{5 * time.Minute, nil, api.ClaimActive, "in 5m"},
		{5 * time.Minute, &given, api.ClaimDraining, "in 5m"},
		{-16 * time.Second, &given, api.ClaimActive, "overdue, extended by 9m"},
		{-16 * time.Second, nil, api.ClaimActive, "now"},
		{-16 * time.Second, nil, api.ClaimReleased, "expired"},
	} {
		a := cmdutil.App{Env: cmdutil.Env{Now: func() time.Time { return noon }}}
		if got := formatClaimEnd(&a, api.Claim{State: c.state, Ended: api.ClaimExpired, ExpiresAt: noon.Add(c.expires), GraceUntil: c.given}); got != c.want {
			t.Errorf("%+v: %q", c, got)
		}
	}
}
