package cli_test

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/cmdutil"
)

// flakyFleet fails every second long poll, and records a change while it is
// unavailable.
type flakyFleet struct {
	*fakeFleet
	calls int
}

func (r *flakyFleet) Audit(ctx context.Context, f api.AuditFilter) (api.Page[api.AuditEntry], error) {
	if r.calls++; f.Wait > 0 && r.calls%2 == 0 {
		r.appendAudit("disable", fmt.Sprintf("registration/%d", r.calls))
		return api.Page[api.AuditEntry]{}, api.Problemf(api.CodeUnavailable, "the control plane is starting")
	}
	if r.calls > 8 {
		r.idle()
	}
	return r.fakeFleet.Audit(ctx, f)
}

// Every entry is printed exactly once, across control plane restarts.
func TestAuditFollowSurvivesRestarts(t *testing.T) {
	m := newFakeFleet()
	for n := range 5 {
		m.appendAudit("set", fmt.Sprintf("boot-record/%d", n))
	}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	m.idle = stop
	var out, errs bytes.Buffer
	code := cli.Run(ctx, cmdutil.Env{Stdout: &out, Stderr: &errs, Now: time.Now, Dial: func(cmdutil.Connection) (cmdutil.Fleet, error) { return &flakyFleet{fakeFleet: m}, nil },
		Getenv: func(k string) string {
			return map[string]string{"MUSTER_URL": testURL, "MUSTER_KEY": goodKey}[k]
		}}, []string{"audit", "ls", "--follow", "--limit", "3"})
	if code != 0 {
		t.Fatalf("exit code %d\n%s", code, errs.String())
	}
	var seqs []string
	for line := range strings.Lines(out.String()) {
		seqs = append(seqs, strings.Fields(line)[0])
	}
	if got := strings.Join(seqs, " "); !strings.HasPrefix("3 4 5 6 7 8 9", got) || len(seqs) < 6 {
		t.Errorf("printed entries %s", got)
	}
	if !strings.Contains(errs.String(), "connection lost; resuming after entry 5") {
		t.Errorf("missing reconnect message:\n%s", errs.String())
	}
}
