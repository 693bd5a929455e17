package auditcmd_test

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

// Events ends the first stream once it has caught up, after a change that it does not deliver.
func (f *flakyFleet) Events(ctx context.Context, q api.EventQuery, deliver func(api.FeedEvent) error) error {
	f.calls++
	return f.Fleet.Events(ctx, q, func(e api.FeedEvent) error {
		if err := deliver(e); err != nil || e.Kind != "" {
			return err
		}
		if f.calls > 1 {
			f.stop()
			return nil
		}
		_, err := f.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
		return cmp.Or[error](err, api.Problemf(api.CodeUnavailable, "the control plane is restarting"))
	})
}

// Every entry is printed exactly once, across control plane restarts.
func TestFollowSurvivesRestarts(t *testing.T) {
	t.Parallel()
	for command, message := range map[string]string{
		"audit ls --follow --after 0 --kind key": "connection lost; resuming after entry ",
		"events --follow --after 0 --kind key":   "event stream ended; resuming after ",
	} {
		f := clitest.Start(t, 0)
		ctx, stop := context.WithTimeout(t.Context(), testbed.Patience)
		defer stop()
		f.WrapClient(func(c cmdutil.Fleet) cmdutil.Fleet { return &flakyFleet{Fleet: c, stop: stop} })
		var out, errs bytes.Buffer
		e := f.NewEnv("")
		e.Stdout, e.Stderr = &out, &errs
		if code := cli.Run(ctx, e, strings.Fields(command)); code != 0 || !strings.Contains(errs.String(), message) {
			t.Fatalf("%s: exit code %d\n%s", command, code, errs.String())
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
			t.Errorf("%s printed the entries %v, want %v", command, printed, stored)
		}
	}
}
