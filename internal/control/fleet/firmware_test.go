package fleet

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
)

func TestEveryEnrollmentMethodWarnsOfFirmware(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		must[api.FirmwareMinimum](t)(s.At(startTime, ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Part: "8086:1521", Version: "1.10"}))
		must[api.FirmwareMinimum](t)(s.At(startTime, ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Part: "Disk 9", Version: "1.10"}))
		disks := func(b testMachine) []api.Disk {
			all := b.disks()
			all[0].Model = "Disk 9"
			return all
		}
		sysinfo := func(b testMachine, version string) []byte {
			text, _ := json.Marshal(disks(b))
			return b.sysinfoWith(fmt.Sprintf(`"disks":%s,"revisions":{"nics":[{"mac":%q,"part":"8086:1521","firmware":%q}],"disks":{%q:%[3]q}}`, text, b.mac, version, disks(b)[0].Path))
		}
		register := func(b testMachine, version string) api.RegisterReply {
			q := b.registerRequest()
			q.Sysinfo = sysinfo(b, version)
			return must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, q))
		}
		const below = "is 1.9; 1.10 is the minimum"

		must[api.Registration](t)(s.Registration.ApproveCode(ctx, startTime, ada, register(machineNo(1), "1.9").ClaimCode))

		tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		q := machineNo(2).enrollRequest(tok, secret, 1)
		q.Sysinfo = sysinfo(machineNo(2), "1.9")
		must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, q))

		b := machineNo(3)
		must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", []api.Sighting{{MAC: b.mac, Arch: 7, At: startTime}}))
		a := b.announcement("s1")
		a.Sysinfo = sysinfo(b, "1.9")
		must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, a))
		if err := s.Registration.RecordSurvey(ctx, startTime, booterCaller, b.uuid, api.Survey{Session: "s1", Disks: disks(b)}); err != nil {
			t.Fatal(err)
		}
		if g := must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.uuid)); strings.Count(fmt.Sprint(g.Warnings), below) != 2 {
			t.Errorf("setup warnings: %q", g.Warnings)
		}
		completeSetup(t, s, b, startTime)

		must[api.Window](t)(s.At(startTime, ada).OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 60}))
		register(machineNo(4), "1.9")
		register(machineNo(5), "1.10")

		for i, want := range []int{2, 2, 2, 2, 0} {
			node := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(i+1).uuid)).NodeID
			audit, _ := json.Marshal(must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: store.NodeSubject(node)})))
			if strings.Count(string(audit), below) != want || strings.Count(string(audit), store.ActionFirmwareWarning) != want/2 {
				t.Errorf("audit entries of machine %d: %s", i+1, audit)
			}
		}
		checkStore(t, s)
	})
}
