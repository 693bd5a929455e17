package cli_test

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/testbed"
)

// flakyFleet fails every second request for the log, and ends the command at the eighth. Each failure
// hides a change.
type flakyFleet struct {
	cmdutil.Fleet
	calls int
	stop  func()
}

func (f *flakyFleet) Audit(ctx context.Context, filter api.AuditFilter) (api.Page[api.AuditEntry], error) {
	switch f.calls++; {
	case f.calls == 8:
		f.stop()
	case f.calls%2 == 0:
		_, err := f.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
		return api.Page[api.AuditEntry]{}, cmp.Or[error](err, api.Problemf(api.CodeUnavailable, "the control plane is starting"))
	}
	return f.Fleet.Audit(ctx, filter)
}

// Every entry is printed exactly once, across control plane restarts.
func TestFollowSurvivesRestarts(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 0)
	ctx, stop := context.WithTimeout(t.Context(), testbed.Patience)
	defer stop()
	f.WrapClient(func(c cmdutil.Fleet) cmdutil.Fleet { return &flakyFleet{Fleet: c, stop: stop} })
	var out, errs bytes.Buffer
	e := f.NewEnv("")
	e.Stdout, e.Stderr = &out, &errs
	code := cli.Run(ctx, e, strings.Fields("audit ls --follow --after 0 --kind key -o wide"))
	if code != 0 || !strings.Contains(errs.String(), "connection lost; resuming after entry ") {
		t.Fatalf("exit code %d\n%s", code, errs.String())
	}
	var printed, stored []string
	for line := range strings.Lines(out.String()) {
		printed = append(printed, strings.Fields(line)[0])
	}
	for entry, err := range api.Each(t.Context(), f.Dev.Fleet().Audit, api.AuditFilter{Kind: "key"}) {
		if err != nil {
			t.Fatal(err)
		}
		stored = append(stored, fmt.Sprint(entry.Seq))
	}
	if !slices.Equal(printed, stored) {
		t.Errorf("printed the entries %v, want %v", printed, stored)
	}
}
