package fleet

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// saying returns the machine's sysinfo with the given muster-specific fields.
func (b box) saying(own string) []byte {
	return []byte(strings.Replace(string(b.sysinfo()), `{"UUID"`, `{"Muster":{`+own+`},"UUID"`, 1))
}

// Foreign workloads block a reset, however they were reported, until a complete scan
// finds none.
func TestGuestsOfARefresh(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), boxNo(1)
		site(t, s)
		by := must[api.Caller](t)(s.Authenticate(ctx, start, member(t, s, b, start).APIKey, ""))
		says := func(own string, want int) (node string) {
			t.Helper()
			node = must[api.Registration](t)(s.Refresh(ctx, start, by, api.RefreshRequest{Epoch: 1, Sysinfo: b.saying(own)})).NodeID
			if got := must[api.NodeDetail](t)(s.Node(ctx, node)).Foreign; len(got) != want {
				t.Errorf("after %q: %+v", own, got)
			}
			return node
		}
		node := says(`"foreign":[{"kind":"zone","name":"a"}]`, 1)
		_, err := s.RaiseRegistration(ctx, start, ada, b.uuid, lifecycle.FactoryReset)
		wantCode(t, err, api.CodeConflict)
		// A partial scan, as when the container runtime does not respond, still reports
		// virtual machines.
		if err := s.KeepHardware(ctx, start, api.Caller{NodeID: node}, api.Hardware{Foreign: []api.ForeignName{{Kind: "vm", Name: "b"}}}); err != nil {
			t.Fatal(err)
		}
		says("", 2)
		says(`"foreign":[]`, 0)
		_, err = s.Refresh(ctx, start, by, api.RefreshRequest{Sysinfo: b.saying(`"foreign":[{"name":"\u001b"}]`)})
		wantCode(t, err, api.CodeInvalid)
	})
}
