package machines_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

// The approval enables only the NIC from which a forgotten machine has announced itself again.
func TestSetupWarnsOfOtherDecommissionedNIC(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		AnnounceAndSurvey(t, s, b, StartTime)
		if err := s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.UUID); err != nil {
			t.Fatal(err)
		}
		fromOtherNIC := b.Announcement("s1")
		fromOtherNIC.MAC = MachineNo(2).MAC
		Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, fromOtherNIC))
		got := Must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.UUID)).Warnings
		if want := "muster boot enable " + b.MAC; len(got) != 1 || !strings.Contains(got[0], want) {
			t.Errorf("the setup's warnings are %q, want one that contains %q", got, want)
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
