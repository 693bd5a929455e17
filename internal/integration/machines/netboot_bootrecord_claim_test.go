package machines_test

import (
	"bytes"
	"reflect"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

const defaultUUID = "03000200-0400-0500-0006-000700080009"

// enrollOwnSystem enrolls b with a token, and sends its agent's first report.
func enrollOwnSystem(t *testing.T, s *Fixture, b Machine) {
	token, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
	reply := Must[api.EnrollReply](t)(s.Registration.RedeemToken(t.Context(), StartTime, Anonymous, b.EnrollRequest(token, secret, 1)))
	agent := Must[api.Caller](t)(s.CallerOf(t.Context(), StartTime, reply.APIKey, ""))
	Must[api.Registration](t)(s.At(StartTime, agent).Refresh(t.Context(), api.RefreshRequest{Sysinfo: b.Sysinfo()}))
}

func TestClaimsDoNotChangeAdmittedMachine(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, n := t.Context(), 0
		SetUpSite(t, s)
		disable := func(b Machine) {
			Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
		}
		for name, admit := range map[string]func(Machine){
			"in setup": func(b Machine) {
				AnnounceAndSurvey(t, s, b, StartTime)
				Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(ctx, s, b, StartTime)))
			},
			"in service":                    func(b Machine) { SetUpNode(t, s, b, StartTime) },
			"disabled":                      func(b Machine) { SetUpNode(t, s, b, StartTime); disable(b) },
			"with its own system":           func(b Machine) { enrollOwnSystem(t, s, b) },
			"disabled, with its own system": func(b Machine) { enrollOwnSystem(t, s, b); disable(b) },
		} {
			n++
			b := MachineNo(n)
			admit(b)
			mustSight(t, s, api.Sighting{MAC: b.MAC, UUID: b.UUID, Arch: 7})
			record := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.MAC))
			registration := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID))
			wantUnchanged := func(claim any, isConflict bool) {
				t.Helper()
				got := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.MAC))
				if got.Conflict.IsCurrent(StartTime) != isConflict || got.Conflict.IsCurrent(StartTime.Add(lifecycle.ConflictDeadline)) {
					t.Errorf("%s: after %+v, the conflict is %+v", name, claim, got.Conflict)
				}
				got.Conflict = nil
				if !reflect.DeepEqual(got, record) {
					t.Errorf("%s: %+v changed the record %+v to %+v", name, claim, record, got)
				}
				if got := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID)); !reflect.DeepEqual(got, registration) {
					t.Errorf("%s: %+v changed the registration to %+v", name, claim, got)
				}
			}
			for _, v := range []api.Sighting{{Arch: 11}, {UUID: api.SwapUUID(b.UUID)}, {UUID: defaultUUID, Script: true}, {ServiceTag: b.Serial}} {
				v.MAC = b.MAC
				mustSight(t, s, v)
				wantUnchanged(v, false)
			}
			for _, v := range []api.Sighting{{UUID: MachineNo(99).UUID}, {ServiceTag: "OTHER1"}, {UUID: defaultUUID, ServiceTag: "OTHER1", Script: true}} {
				v.MAC = b.MAC
				mustSight(t, s, v)
				wantUnchanged(v, true)
			}
			a := b.Announcement("s9")
			a.ServerUUID, a.Sysinfo = defaultUUID, inventory.Facts{UUID: defaultUUID, Serial: "OTHER1", MACs: []string{b.MAC}}.Sysinfo()
			WantCode(t, ErrorOf(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, a)), api.CodeConflict)
			wantUnchanged("an announcement with a default UUID", true)
		}
		CheckStore(t, s)
	})
}

func TestOnlyAdminEnrollsNICOfInstalledNode(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		forged := api.Sighting{MAC: b.MAC, UUID: MachineNo(2).UUID}
		mustSight(t, s, forged) // nobody knows the NIC yet, so the policy admits it
		enrollOwnSystem(t, s, b)
		forged.UUID = MachineNo(3).UUID
		if r := mustSight(t, s, forged); r.State != api.Discovered || r.Conflict == nil {
			t.Fatalf("the node's NIC has %+v", r)
		}
		r := Must[api.BootRecord](t)(s.At(StartTime, Ada).TransitionBootRecord(ctx, b.MAC, lifecycle.Enroll))
		if r.State != api.Enrolling || r.Conflict != nil {
			t.Errorf("after the admin's decision: %+v", r)
		}
		CheckStore(t, s)
	})
}

func TestAdminConfirmsNewFirmwareUUID(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		b := MachineNo(1)
		SetUpSite(t, s)
		SetUpNode(t, s, b, StartTime)
		newBoard := api.Sighting{MAC: b.MAC, UUID: MachineNo(2).UUID}
		mustSight(t, s, newBoard)
		Must[api.BootRecord](t)(s.At(StartTime, Ada).SetBootRecord(t.Context(), b.MAC, api.BootChange{AssignedUUID: &b.UUID}))
		if r := mustSight(t, s, newBoard); r.Conflict != nil {
			t.Errorf("the conflict has returned: %+v", r.Conflict)
		}
	})
}

// A setup belongs to the NIC through which it was approved, so no UUID makes another NIC boot.
func TestOtherNICDuringSetupNamesTheWayOut(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		ctx, b, otherNIC := t.Context(), MachineNo(1), MachineNo(2).MAC
		AnnounceAndSurvey(t, s, b, StartTime)
		a := b.Announcement("s1")
		a.Sysinfo = bytes.Replace(a.Sysinfo, []byte(`{"net0":`), []byte(`{"net1":{"MAC Address":"`+otherNIC+`"},"net0":`), 1)
		Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, a))
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(ctx, s, b, StartTime)))

		seen := []api.Sighting{{MAC: otherNIC, UUID: b.UUID, Arch: 7, At: StartTime}}
		r := Must[[]api.BootRecord](t)(s.At(StartTime, BooterCaller).ReportSightings(ctx, "b1", seen))[0]
		if r.State != api.Discovered || !strings.Contains(r.Note, "muster machine cancel-setup") {
			t.Errorf("the other NIC is %s, with the note %q", r.State, r.Note)
		}
	})
}
