package console_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
)

func TestQuorumDialogs(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 231, dev.Config{Machines: 1, Linked: true})
	ctx, v := t.Context(), f.signIn(f.URL(), "alice", api.Admin)
	submit := func(path string, fields ...string) { v.post(path, v.get(path).form(fields...)) }
	waitForEpoch := func(epoch uint64) api.Quorum {
		t.Helper()
		for deadline := time.Now().Add(waitTimeout); ; time.Sleep(20 * time.Millisecond) {
			for r := range api.Each(ctx, f.admin.Registrations, api.RegistrationFilter{}) {
				if p, err := f.admin.PlanSetup(ctx, r.ServerUUID, api.SetupRequest{}); err == nil && r.State == api.AwaitingSetup {
					f.admin.ApproveSetup(ctx, r.ServerUUID, api.SetupApproval{Plan: p.Digest, Confirm: r.Serial})
				}
			}
			s, err := f.admin.QuorumStatus(ctx, api.QuorumFilter{})
			check(t, err)
			if len(s.Quorums) == 1 && s.Quorums[0].Epoch == epoch && s.Quorums[0].Members[0].State == api.MemberUnlocked {
				return s.Quorums[0]
			} else if time.Now().After(deadline) {
				t.Fatalf("timed out waiting for epoch %d: %+v", epoch, s)
			}
		}
	}
	submit("/actions/quorum-policy", "enabled", "on", "allow_standalone", "on", "recovery_key", "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p")
	name := waitForEpoch(1).Name
	submit("/actions/quorum-rotate?id=" + name)
	waitForEpoch(2)
	for path, want := range map[string]string{
		"/disks/quorums?name=" + name:       "1 of 1 (standalone)",
		"/actions/quorum-abort?id=" + name:  "No epoch is being prepared",
		"/actions/quorum-export?id=" + name: `"recovery":`,
	} {
		if text := textOf(v.get(path).root); !strings.Contains(text, want) {
			t.Errorf("%s lacks %q:\n%s", path, want, text)
		}
	}
}
