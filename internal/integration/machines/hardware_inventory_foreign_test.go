package machines_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

// sysinfoWith returns the machine's sysinfo with the given muster-specific fields.
func sysinfoWith(b Machine, own string) []byte {
	return []byte(strings.Replace(string(b.Sysinfo()), `{"UUID"`, `{"Muster":{`+own+`},"UUID"`, 1))
}

// Foreign workloads block a reset, however they were reported, until a complete scan
// finds none.
func TestForeignWorkloadsFromRefresh(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		by := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, SetUpNode(t, s, b, StartTime).APIKey, ""))
		refresh := func(own string, want int) (node string) {
			t.Helper()
			node = Must[api.Registration](t)(s.At(StartTime, by).Refresh(ctx, api.RefreshRequest{Attempt: 1, Sysinfo: sysinfoWith(b, own)})).NodeID
			if got := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Foreign; len(got) != want {
				t.Errorf("after %q: %+v", own, got)
			}
			return node
		}
		node := refresh(`"foreign":[{"kind":"zone","name":"a"}]`, 1)
		_, err := s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.FactoryReset)
		WantCode(t, err, api.CodeConflict)
		// A partial scan, as when the container runtime does not respond, still reports
		// virtual machines.
		if err := s.At(StartTime, api.Caller{NodeID: node}).LinkHardware(ctx, api.Hardware{Foreign: []api.ForeignName{{Kind: "vm", Name: "b"}}}); err != nil {
			t.Fatal(err)
		}
		refresh("", 2)
		refresh(`"foreign":[]`, 0)
		refresh(`"foreign":[{"name":"\u001b"}]`, 1) // an odd name still blocks a reset
	})
}
