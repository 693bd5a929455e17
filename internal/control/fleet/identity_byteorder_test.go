package fleet

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/registration"
	"muster.internal/internal/domain/lifecycle"
)

// Both byte orders of a UUID identify the same machine in enrollment, refreshes and
// lookups.
func TestBothByteOrdersAreOneMachine(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		b, asks := boxNo(1), boxNo(2)
		k := member(t, s, b, start)
		must[api.RegisterReply](t)(s.Register(ctx, start, nobody, asks.request()))
		turned := func(b box) box { b.uuid = api.SwapUUID(b.uuid); return b }
		// Register and announce.
		if r := must[api.RegisterReply](t)(s.Register(ctx, start, nobody, turned(asks).request())); r.ServerUUID != asks.uuid || r.State != api.Pending {
			t.Errorf("registered again as %+v", r)
		}
		if a := must[api.Announced](t)(s.Announce(ctx, start, booterCaller, turned(b).announcement("s2"))); a.State != api.Approved {
			t.Errorf("announced as %+v", a)
		}
		// Refresh.
		c := must[api.Caller](t)(s.Authenticate(ctx, start, k.APIKey, ""))
		if r := must[api.Registration](t)(s.Refresh(ctx, start, c, api.RefreshRequest{Sysinfo: turned(b).sysinfo()})); r.ServerUUID != b.uuid {
			t.Errorf("refreshed as %s", r.ServerUUID)
		}
		// Lookups, tickets, logs and root passwords.
		must[api.RootPasswordSet](t)(s.SetRootPassword(ctx, start, ada, turned(b).uuid, api.RootPassword{Password: "a root password"}))
		if r := must[api.Registration](t)(s.Registration(ctx, turned(b).uuid)); r.ServerUUID != b.uuid || r.RootPassword == nil || len(r.Sysinfo) == 0 {
			t.Errorf("looked up: %+v", r)
		}
		own := must[registration.OwnKey](t)(s.TicketKey(ctx, start, ada, turned(b).uuid, api.TicketConsole))
		if own.ServerUUID != b.uuid || string(own.Key) != string(must[registration.OwnKey](t)(s.TicketKey(ctx, start, ada, b.uuid, api.TicketConsole)).Key) {
			t.Errorf("ticket key of %s", own.ServerUUID)
		}
		if l := must[api.InstallLog](t)(s.InstallLog(ctx, api.InstallQuery{ServerUUID: turned(b).uuid})); l.ServerUUID != b.uuid {
			t.Errorf("the install log of %s", l.ServerUUID)
		}
		// Operator actions.
		if r := must[api.Registration](t)(s.RaiseRegistration(ctx, start, ada, turned(b).uuid, lifecycle.Disable)); r.ServerUUID != b.uuid || r.State != api.Disabled {
			t.Errorf("disabled: %+v", r)
		}
		if err := s.DeleteRegistration(ctx, start, ada, turned(asks).uuid); err != nil {
			t.Error(err)
		}
		rs := must[[]api.Registration](t)(s.Registrations(ctx, api.RegistrationFilter{}))
		if len(rs) != 1 || rs[0].ServerUUID != b.uuid {
			t.Errorf("%+v", rs)
		}
		for _, e := range must[[]api.AuditEntry](t)(s.Audit(ctx, api.AuditFilter{})) {
			if strings.HasSuffix(e.Subject, turned(b).uuid) || strings.HasSuffix(e.Subject, turned(asks).uuid) {
				t.Errorf("entry %d is about %s", e.Seq, e.Subject)
			}
		}
		healthy(t, s)
	})
}
