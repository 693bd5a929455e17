package fleet

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

// Both byte orders of a UUID identify the same machine in enrollment, refreshes and
// lookups.
func TestBothByteOrdersAreOneMachine(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b, asks := machineNo(1), machineNo(2)
		k := setUpNode(t, s, b, startTime)
		must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, asks.registerRequest()))
		swapped := func(b testMachine) testMachine { b.uuid = api.SwapUUID(b.uuid); return b }
		// Register and announce.
		if r := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, swapped(asks).registerRequest())); r.ServerUUID != asks.uuid || r.State != api.Pending {
			t.Errorf("registered again as %+v", r)
		}
		if a := must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, swapped(b).announcement("s2"))); a.State != api.Approved {
			t.Errorf("announced as %+v", a)
		}
		// Refresh.
		c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, k.APIKey, ""))
		if r := must[api.Registration](t)(s.At(startTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: swapped(b).sysinfo()})); r.ServerUUID != b.uuid {
			t.Errorf("refreshed as %s", r.ServerUUID)
		}
		// Lookups, tickets, logs and root passwords.
		must[api.RootPasswordSet](t)(s.At(startTime, ada).SetRootPassword(ctx, swapped(b).uuid, api.RootPassword{Password: "a root password"}))
		if r := must[api.Registration](t)(s.Registration.Registration(ctx, swapped(b).uuid)); r.ServerUUID != b.uuid || r.RootPassword == nil || len(r.Sysinfo) == 0 {
			t.Errorf("looked up: %+v", r)
		}
		own := must[registration.TicketKey](t)(s.Registration.TicketKey(ctx, startTime, ada, swapped(b).uuid, api.TicketConsole))
		if own.ServerUUID != b.uuid || string(own.Key) != string(must[registration.TicketKey](t)(s.Registration.TicketKey(ctx, startTime, ada, b.uuid, api.TicketConsole)).Key) {
			t.Errorf("ticket key of %s", own.ServerUUID)
		}
		if l := must[api.InstallLog](t)(s.Registration.LoadInstallLog(ctx, api.InstallQuery{ServerUUID: swapped(b).uuid})); l.ServerUUID != b.uuid {
			t.Errorf("the install log of %s", l.ServerUUID)
		}
		// Operator actions.
		if r := must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, swapped(b).uuid, lifecycle.Disable)); r.ServerUUID != b.uuid || r.State != api.Disabled {
			t.Errorf("disabled: %+v", r)
		}
		if err := s.At(startTime, ada).DeleteRegistration(ctx, swapped(asks).uuid); err != nil {
			t.Error(err)
		}
		rs := must[[]api.Registration](t)(api.All(ctx, s.Registrations, api.RegistrationFilter{}))
		if len(rs) != 1 || rs[0].ServerUUID != b.uuid {
			t.Errorf("%+v", rs)
		}
		for _, e := range must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{})) {
			if strings.HasSuffix(e.Subject, swapped(b).uuid) || strings.HasSuffix(e.Subject, swapped(asks).uuid) {
				t.Errorf("entry %d is about %s", e.Seq, e.Subject)
			}
		}
		checkStore(t, s)
	})
}
