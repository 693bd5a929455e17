package fleet

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// sysinfoWith returns the machine's sysinfo with the given muster-specific fields.
func (b testMachine) sysinfoWith(own string) []byte {
	return []byte(strings.Replace(string(b.sysinfo()), `{"UUID"`, `{"Muster":{`+own+`},"UUID"`, 1))
}

// Foreign workloads block a reset, however they were reported, until a complete scan
// finds none.
func TestForeignWorkloadsFromRefresh(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), machineNo(1)
		setUpSite(t, s)
		by := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, setUpNode(t, s, b, startTime).APIKey, ""))
		refresh := func(own string, want int) (node string) {
			t.Helper()
			node = must[api.Registration](t)(s.At(startTime, by).Refresh(ctx, api.RefreshRequest{Epoch: 1, Sysinfo: b.sysinfoWith(own)})).NodeID
			if got := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Foreign; len(got) != want {
				t.Errorf("after %q: %+v", own, got)
			}
			return node
		}
		node := refresh(`"foreign":[{"kind":"zone","name":"a"}]`, 1)
		_, err := s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.FactoryReset)
		wantCode(t, err, api.CodeConflict)
		// A partial scan, as when the container runtime does not respond, still reports
		// virtual machines.
		if err := s.At(startTime, api.Caller{NodeID: node}).LinkHardware(ctx, api.Hardware{Foreign: []api.ForeignName{{Kind: "vm", Name: "b"}}}); err != nil {
			t.Fatal(err)
		}
		refresh("", 2)
		refresh(`"foreign":[]`, 0)
		refresh(`"foreign":[{"name":"\u001b"}]`, 1) // an odd name still blocks a reset
	})
}
