package fleet

import (
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
)

func TestNeighborsAffectNeitherThePlanNorTheHistory(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), machineNo(1)
		setUpSite(t, s)
		announceAndSurvey(t, s, b, startTime)
		reviewed, later := newApproval(t, s, b, startTime), startTime.Add(30*time.Second)
		for port := range 10 {
			a := b.announcement("s1")
			a.Sysinfo = b.sysinfoWith(fmt.Sprintf(`"revisions":{"nics":[{"mac":%q,"neighbor":{"chassis":"c","name":"tor\u001b1","port":"%d"}}]}`, b.mac, port))
			if must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, later, booterCaller, a)).Survey {
				t.Fatal("a neighbor caused another survey")
			}
		}
		c := must[api.Collection](t)(s.Hardware.NodeInventory(ctx, b.uuid, 0))
		if n := c.Hardware.NICs[0].Neighbor; c.Number != 3 || n == nil || n.Port != "9" || n.Name == "tor\x1b1" {
			t.Errorf("snapshot %d has neighbor %+v; want snapshot 3, port 9 and no control character", c.Number, n)
		}
		must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, later, ada, b.uuid, reviewed))
	})
}
