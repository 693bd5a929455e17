package cli

import (
	"bytes"
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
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
	code := run(ctx, env{stdout: &out, stderr: &errs, now: time.Now, dial: func(connection) (fleet, error) { return &flakyFleet{fakeFleet: m}, nil },
		getenv: func(k string) string {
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

// checkAuditExport follows a running control plane's audit log during a change, then
// exports the log and verifies the export offline.
func checkAuditExport(t *testing.T, dir string, muster func(want int, stdin string, args ...string) string, follow func(ctx context.Context, out *outputBuffer)) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	out, ended := &outputBuffer{written: make(chan struct{}, 1)}, make(chan struct{})
	go func() { follow(ctx, out); close(ended) }()
	out.waitFor(t, `approve_setup`)
	muster(0, "", "node", "quiesce", "web1")
	out.waitFor(t, `operator:admin +quiesce +node/`)
	stop()
	<-ended
	file := filepath.Join(dir, "audit.jsonl")
	output := muster(0, "", "audit", "export", "--file", file)
	_, head, _ := strings.Cut(output, "head ")
	head, _, _ = strings.Cut(head, ",")
	if s := muster(0, "", "audit", "verify", "--file", file, "--head", head); !strings.Contains(s, "audit chain verified: entries 1 to") {
		t.Errorf("verifying the export: %s", s)
	}
}
