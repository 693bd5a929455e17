package workloads_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/overlaykey"
	"muster.internal/internal/testbed/nodetest"
)

// The planner reads the key from the profile, which a new agent reports only after it has connected.
func TestOverlayKeyDoesNotOutliveADisable(t *testing.T) {
	const first = "6d757374-6572-4000-8000-000000000001"
	for name, uuid := range map[string]string{"same machine": first, "other hardware": "6d757374-6572-4000-8000-000000000002"} {
		t.Run(name, func(t *testing.T) {
			ctx := t.Context()
			check := func(_ any, err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			c, err := control.Open(ctx, control.Config{Dir: MigratedDir(t)})
			check(c, err)
			defer c.Close()
			node, admin := EnrollNode(t, c), c.As(api.Caller{Operator: "ada", Role: api.Admin})
			key := overlaykey.Derive(overlaykey.Seed{1}, node)
			text, _ := json.Marshal(inventory.Profile{OS: "debian", OverlayKey: key.Public, OverlayProof: key.Proof})
			check(nil, c.As(api.Caller{NodeID: node}).LinkProfile(ctx, api.Profile{Profile: text}))
			check(admin.TransitionRegistration(ctx, first, lifecycle.Disable))

			issued, err := admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{AsNode: node, ConfirmOff: true})
			check(issued, err)
			machine := api.EnrollRequest{ServerUUID: uuid, Hostname: "n1", Sysinfo: fmt.Appendf(nil, `{"UUID":%q}`, uuid)}
			check(nodetest.Enroll(ctx, c.As(api.Caller{Source: "192.0.2.9"}), issued.Token, machine))
			p, err := admin.NodeProfile(ctx, node)
			if got := string(p.Profile.Profile); err != nil || strings.Contains(got, key.Public) || !strings.Contains(got, "debian") {
				t.Errorf("profile = %s, %v; want it without the key", got, err)
			}
		})
	}
}
