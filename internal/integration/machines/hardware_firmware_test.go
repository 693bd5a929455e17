package machines_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
)

func TestEveryEnrollmentMethodWarnsOfFirmware(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		Must[api.FirmwareMinimum](t)(s.At(StartTime, Ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Part: "8086:1521", Version: "1.10"}))
		Must[api.FirmwareMinimum](t)(s.At(StartTime, Ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Part: "Disk 9", Version: "1.10"}))
		disks := func(b Machine) []api.Disk {
			all := b.Disks()
			all[0].Model = "Disk 9"
			return all
		}
		sysinfo := func(b Machine, version string) []byte {
			text, _ := json.Marshal(disks(b))
			return sysinfoWith(b, fmt.Sprintf(`"disks":%s,"revisions":{"nics":[{"mac":%q,"part":"8086:1521","firmware":%q}],"disks":{%q:%[3]q}}`, text, b.MAC, version, disks(b)[0].Path))
		}
		register := func(b Machine, version string) api.RegisterReply {
			q := b.RegisterRequest()
			q.Sysinfo = sysinfo(b, version)
			return Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, q))
		}
		const below = "is 1.9; 1.10 is the minimum"

		Must[api.Registration](t)(s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: register(MachineNo(1), "1.9").ApprovalCode}))

		tok, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		q := MachineNo(2).EnrollRequest(tok, secret, 1)
		q.Sysinfo = sysinfo(MachineNo(2), "1.9")
		Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime, Anonymous, q))

		b := MachineNo(3)
		Must[[]api.BootRecord](t)(s.At(StartTime, BooterCaller).ReportSightings(ctx, "b1", []api.Sighting{{MAC: b.MAC, Arch: 7, At: StartTime}}))
		a := b.Announcement("s1")
		a.Sysinfo = sysinfo(b, "1.9")
		Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, a))
		if err := s.Registration.RecordSurvey(ctx, StartTime, BooterCaller, b.UUID, api.Survey{Session: "s1", Disks: disks(b)}); err != nil {
			t.Fatal(err)
		}
		if g := Must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.UUID)); strings.Count(fmt.Sprint(g.Warnings), below) != 2 {
			t.Errorf("setup warnings: %q", g.Warnings)
		}
		CompleteSetup(t, s, b, StartTime)

		Must[api.Window](t)(s.At(StartTime, Ada).OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 60}))
		register(MachineNo(4), "1.9")
		register(MachineNo(5), "1.10")

		for i, want := range []int{2, 2, 2, 2, 0} {
			node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(i+1).UUID)).NodeID
			audit, _ := json.Marshal(Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: store.NodeSubject(node)})))
			if strings.Count(string(audit), below) != want || strings.Count(string(audit), store.ActionFirmwareWarning) != want/2 {
				t.Errorf("audit entries of machine %d: %s", i+1, audit)
			}
		}
		CheckStore(t, s)
	})
}
