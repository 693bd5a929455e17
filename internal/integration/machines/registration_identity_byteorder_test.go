package machines_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

// Both byte orders of a UUID identify the same machine in enrollment, refreshes and
// lookups.
func TestBothByteOrdersAreOneMachine(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b, asks := MachineNo(1), MachineNo(2)
		k := SetUpNode(t, s, b, StartTime)
		Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, asks.RegisterRequest()))
		swapped := func(b Machine) Machine { b.UUID = api.SwapUUID(b.UUID); return b }
		// Register and announce.
		if r := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, swapped(asks).RegisterRequest())); r.ServerUUID != asks.UUID || r.State != api.Pending {
			t.Errorf("registered again as %+v", r)
		}
		if a := Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, swapped(b).Announcement("s2"))); a.State != api.Approved {
			t.Errorf("announced as %+v", a)
		}
		// Refresh.
		c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, k.APIKey, ""))
		if r := Must[api.Registration](t)(s.At(StartTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: swapped(b).Sysinfo()})); r.ServerUUID != b.UUID {
			t.Errorf("refreshed as %s", r.ServerUUID)
		}
		// Lookups, tickets, logs and root passwords.
		Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{swapped(b).UUID}, RootPassword: &api.RootPassword{Password: "a root password"},
		}))
		if r := Must[api.Registration](t)(s.Registration.Registration(ctx, swapped(b).UUID)); r.ServerUUID != b.UUID || r.RootPassword == nil || len(r.Sysinfo) == 0 {
			t.Errorf("looked up: %+v", r)
		}
		own := Must[registration.TicketKey](t)(s.Registration.TicketKey(ctx, StartTime, Ada, swapped(b).UUID, api.TicketLog))
		if own.ServerUUID != b.UUID || string(own.Key) != string(Must[registration.TicketKey](t)(s.Registration.TicketKey(ctx, StartTime, Ada, b.UUID, api.TicketLog)).Key) {
			t.Errorf("ticket key of %s", own.ServerUUID)
		}
		if l := Must[api.InstallLog](t)(s.Registration.LoadInstallLog(ctx, api.InstallQuery{ServerUUID: swapped(b).UUID})); l.ServerUUID != b.UUID {
			t.Errorf("the install log of %s", l.ServerUUID)
		}
		// Operator actions.
		if r := Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, swapped(b).UUID, lifecycle.Disable)); r.ServerUUID != b.UUID || r.State != api.Disabled {
			t.Errorf("disabled: %+v", r)
		}
		if err := s.At(StartTime, Ada).DeleteRegistration(ctx, swapped(asks).UUID, asks.UUID); err != nil {
			t.Error(err)
		}
		rs := Must[[]api.Registration](t)(api.All(ctx, s.Registrations, api.RegistrationFilter{}))
		if len(rs) != 1 || rs[0].ServerUUID != b.UUID {
			t.Errorf("%+v", rs)
		}
		for _, e := range Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{})) {
			if strings.HasSuffix(e.Subject, swapped(b).UUID) || strings.HasSuffix(e.Subject, swapped(asks).UUID) {
				t.Errorf("entry %d is about %s", e.Seq, e.Subject)
			}
		}
		CheckStore(t, s)
	})
}
