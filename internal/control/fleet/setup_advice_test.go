package fleet

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

// A machine that is deleted while it runs announces itself again, from a decommissioned
// NIC.
func TestSetupWarnsOfDecommissionedNIC(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), machineNo(1)
		setUpSite(t, s)
		announceAndSurvey(t, s, b, startTime)
		if err := s.At(startTime, ada).DeleteRegistration(ctx, b.uuid); err != nil {
			t.Fatal(err)
		}
		must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, b.announcement("s1")))
		if g := must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.uuid)); len(g.Warnings) != 1 || !strings.Contains(g.Warnings[0], "muster boot reactivate "+b.mac) {
			t.Errorf("%q", g.Warnings)
		}
	})
}

func TestCommandAfterFactoryResetSuggestsPowerCycle(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), machineNo(1)
		setUpSite(t, s)
		setUpNode(t, s, b, startTime)
		node := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid)).NodeID
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.FactoryReset))
		_, err := s.Delivery.EnqueueCommand(ctx, startTime, ada, node, api.CommandReboot)
		if wantCode(t, err, api.CodeConflict); !strings.Contains(err.Error(), "power switch") {
			t.Error(err)
		}
	})
}
