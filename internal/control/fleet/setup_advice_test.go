package fleet

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/registration"
	"muster.internal/internal/domain/lifecycle"
)

// A machine that is deleted while it runs announces itself again, from a decommissioned
// NIC.
func TestASetupWarnsOfACardThatBootsNothing(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), boxNo(1)
		site(t, s)
		awaiting(t, s, b, start)
		if err := s.DeleteRegistration(ctx, start, ada, b.uuid); err != nil {
			t.Fatal(err)
		}
		must[api.Announced](t)(s.Announce(ctx, start, booterCaller, b.announcement("s1")))
		if g := must[registration.Ground](t)(s.SetupGround(ctx, b.uuid)); len(g.Warnings) != 1 || !strings.Contains(g.Warnings[0], "muster boot reactivate "+b.mac) {
			t.Errorf("%q", g.Warnings)
		}
	})
}

func TestWhatWasResetIsNotToBeReadmitted(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), boxNo(1)
		site(t, s)
		member(t, s, b, start)
		node := must[api.Registration](t)(s.Registration(ctx, b.uuid)).NodeID
		must[api.Registration](t)(s.RaiseRegistration(ctx, start, ada, b.uuid, lifecycle.FactoryReset))
		_, err := s.OrderNode(ctx, start, ada, node, api.CommandReboot)
		if wantCode(t, err, api.CodeConflict); !strings.Contains(err.Error(), "power switch") {
			t.Error(err)
		}
	})
}
