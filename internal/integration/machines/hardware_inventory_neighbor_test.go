package machines_test

import (
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func TestNeighborsAffectNeitherThePlanNorTheHistory(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		AnnounceAndSurvey(t, s, b, StartTime)
		reviewed, later := BuildApproval(t.Context(), s, b, StartTime), StartTime.Add(30*time.Second)
		for port := range 10 {
			a := b.Announcement("s1")
			a.Sysinfo = sysinfoWith(b, fmt.Sprintf(`"revisions":{"nics":[{"mac":%q,"neighbor":{"chassis":"c","name":"tor\u001b1","port":"%d"}}]}`, b.MAC, port))
			if Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, later, BooterCaller, a)).Survey {
				t.Fatal("a neighbor caused another survey")
			}
		}
		c := Must[api.Collection](t)(s.Hardware.NodeInventory(ctx, b.UUID, 0))
		if n := c.Hardware.NICs[0].Neighbor; c.Number != 3 || n == nil || n.Port != "9" || n.Name == "tor\x1b1" {
			t.Errorf("snapshot %d has neighbor %+v; want snapshot 3, port 9 and no control character", c.Number, n)
		}
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, later, Ada, b.UUID, reviewed))
	})
}
