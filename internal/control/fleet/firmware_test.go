package fleet

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/registration"
	"muster.internal/internal/control/store"
)

func TestEveryDoorWarnsOfFirmware(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		must[api.FirmwareMinimum](t)(s.SetFirmwareMinimum(ctx, start, ada, api.FirmwareMinimum{Part: "8086:1521", Version: "1.10"}))
		must[api.FirmwareMinimum](t)(s.SetFirmwareMinimum(ctx, start, ada, api.FirmwareMinimum{Part: "Disk 9", Version: "1.10"}))
		disks := func(b box) []api.Disk {
			all := b.disks()
			all[0].Model = "Disk 9"
			return all
		}
		sysinfo := func(b box, version string) []byte {
			text, _ := json.Marshal(disks(b))
			return b.saying(fmt.Sprintf(`"disks":%s,"revisions":{"nics":[{"mac":%q,"part":"8086:1521","firmware":%q}],"disks":{%q:%[3]q}}`, text, b.mac, version, disks(b)[0].Path))
		}
		register := func(b box, version string) api.RegisterReply {
			q := b.request()
			q.Sysinfo = sysinfo(b, version)
			return must[api.RegisterReply](t)(s.Register(ctx, start, nobody, q))
		}
		const below = "is 1.9; 1.10 is the minimum"

		must[api.Registration](t)(s.ApproveCode(ctx, start, ada, register(boxNo(1), "1.9").ClaimCode))

		tok, secret := issue(t, s, api.IssueEnrollmentTokenRequest{})
		q := boxNo(2).enrolment(tok, secret, 1)
		q.Sysinfo = sysinfo(boxNo(2), "1.9")
		must[api.EnrollReply](t)(s.Enrol(ctx, start, nobody, q))

		b := boxNo(3)
		must[[]api.BootRecord](t)(s.Sight(ctx, start, booterCaller, "b1", []api.Sighting{{MAC: b.mac, Arch: 7, At: start}}))
		a := b.announcement("s1")
		a.Sysinfo = sysinfo(b, "1.9")
		must[api.Announced](t)(s.Announce(ctx, start, booterCaller, a))
		if err := s.Survey(ctx, start, booterCaller, b.uuid, api.Survey{Session: "s1", Disks: disks(b)}); err != nil {
			t.Fatal(err)
		}
		if g := must[registration.Ground](t)(s.SetupGround(ctx, b.uuid)); strings.Count(fmt.Sprint(g.Warnings), below) != 2 {
			t.Errorf("setup warnings: %q", g.Warnings)
		}
		install(t, s, b, start)

		must[api.Window](t)(s.OpenWindow(ctx, start, ada, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 60}))
		register(boxNo(4), "1.9")
		register(boxNo(5), "1.10")

		for i, want := range []int{2, 2, 2, 2, 0} {
			node := must[api.Registration](t)(s.Registration(ctx, boxNo(i+1).uuid)).NodeID
			told, _ := json.Marshal(must[[]api.AuditEntry](t)(s.Audit(ctx, api.AuditFilter{Subject: store.NodeSubject(node)})))
			if strings.Count(string(told), below) != want || strings.Count(string(told), store.ActionFirmwareWarning) != want/2 {
				t.Errorf("audit entries of machine %d: %s", i+1, told)
			}
		}
		healthy(t, s)
	})
}
