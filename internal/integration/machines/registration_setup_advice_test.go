package machines_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

// A machine that is deleted while it runs announces itself again, from a decommissioned
// NIC.
func TestSetupWarnsOfDecommissionedNIC(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		AnnounceAndSurvey(t, s, b, StartTime)
		if err := s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.UUID); err != nil {
			t.Fatal(err)
		}
		Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, b.Announcement("s1")))
		if g := Must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.UUID)); len(g.Warnings) != 1 || !strings.Contains(g.Warnings[0], "muster boot enable "+b.MAC) {
			t.Errorf("%q", g.Warnings)
		}
	})
}

func TestCommandAfterFactoryResetSuggestsPowerCycle(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		SetUpNode(t, s, b, StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID)).NodeID
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.FactoryReset))
		_, err := s.Delivery.EnqueueCommand(ctx, StartTime, Ada, node, api.CommandReboot)
		if WantCode(t, err, api.CodeConflict); !strings.Contains(err.Error(), "power switch") {
			t.Error(err)
		}
	})
}
