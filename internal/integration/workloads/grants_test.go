package workloads_test

import (
	"errors"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/grants"
	"muster.internal/internal/domain/lifecycle"
)

// A grant is created once, retried with backoff, delivered when live, and revoked when
// its node loses access.
func TestGrants(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		for _, bad := range []api.AddProviderRequest{
			{Name: "App", Kind: api.ProviderPostgreSQL, URL: AppProvider.URL}, {Name: "app", Kind: "mysql", URL: AppProvider.URL},
			{Name: "app", Kind: api.ProviderPostgreSQL, URL: "postgres://db1/app"}, {Name: "app", Kind: api.ProviderPostgreSQL, URL: "http://a:b@c/d"},
		} {
			_, err := s.Grants.SaveProvider(ctx, StartTime, Ada, bad)
			WantCode(t, err, api.CodeInvalid)
		}
		_, err := s.At(StartTime, Ada).GrantNode(ctx, node, api.CreateGrantRequest{Provider: "app", MemberOf: "rw"})
		WantCode(t, err, api.CodeNotFound)
		if p := Must[api.Provider](t)(s.Grants.SaveProvider(ctx, StartTime, Ada, AppProvider)); p.Address != "db1:6432/app" {
			t.Errorf("%+v", p)
		}
		_, err = s.Grants.SaveProvider(ctx, StartTime, Ada, AppProvider)
		WantCode(t, err, api.CodeConflict)

		for _, role := range []string{"pg_execute_server_program", "muster", "RW"} {
			_, err = s.At(StartTime, Ada).GrantNode(ctx, node, api.CreateGrantRequest{Provider: "app", MemberOf: role})
			WantCode(t, err, api.CodeForbidden)
		}

		g := Must[api.Grant](t)(s.At(StartTime, Ada).GrantNode(ctx, node, api.CreateGrantRequest{Provider: "app", MemberOf: "rw"}))
		again := Must[api.Grant](t)(s.At(StartTime, Ada).GrantNode(ctx, node, api.CreateGrantRequest{Provider: "app", MemberOf: "rw"}))
		if again.Name != g.Name || g.State != api.GrantPending {
			t.Errorf("%+v, then %+v", g, again)
		}
		_, err = s.At(StartTime, Ada).GrantNode(ctx, node, api.CreateGrantRequest{Provider: "app", MemberOf: "ro"})
		WantCode(t, err, api.CodeConflict)
		WantCode(t, s.At(StartTime, Ada).RemoveProvider(ctx, "app"), api.CodeConflict)

		now := StartTime
		for i, pause := range []time.Duration{0, 2 * time.Second, 4 * time.Second, 8 * time.Second} {
			if pause > 0 {
				if due := Must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, now.Add(pause-time.Microsecond))); len(due) != 0 {
					t.Fatalf("attempt %d is due too early", i)
				}
			}
			now = now.Add(pause)
			due := Must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, now))
			if len(due) != 1 || due[0].URL != AppProvider.URL || len(due[0].Secret) != 39 || due[0].Attempts != i {
				t.Fatalf("attempt %d: %+v", i, due)
			}
			if err := s.Grants.RecordGrantResult(ctx, now, due[0], errors.New("no route to host")); err != nil {
				t.Fatal(err)
			}
		}
		all := Must[[]api.Grant](t)(s.Grants.NodeGrants(ctx, node))
		if len(all) != 3 || all[0].Kind != api.ProviderAPIKey || all[0].State != api.GrantLive || all[1].Kind != api.ProviderLink || all[2].Attempts != 4 || all[2].Error != "no route to host" {
			t.Errorf("%+v", all)
		}
		now = now.Add(time.Hour)
		due := Must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, now))
		for range 2 { // another replica reports the same result
			if err := s.Grants.RecordGrantResult(ctx, now, due[0], nil); err != nil {
				t.Fatal(err)
			}
		}
		if due := Must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, now)); len(due) != 0 {
			t.Errorf("still due: %+v", due)
		}

		// Revoking the node's key revokes the grant.
		if _, err := s.At(now, Ada).TransitionRegistration(ctx, MachineNo(1).UUID, lifecycle.Disable); err != nil {
			t.Fatal(err)
		}
		if err := s.Grants.RevokeIneligibleGrants(ctx, now); err != nil {
			t.Fatal(err)
		}
		due = Must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, now))
		if len(due) != 1 || due[0].State != api.GrantRevoking || due[0].Name != g.Name {
			t.Fatalf("%+v", due)
		}
		if err := s.Grants.RecordGrantResult(ctx, now, due[0], nil); err != nil {
			t.Fatal(err)
		}
		all = Must[[]api.Grant](t)(s.Grants.NodeGrants(ctx, node))
		for _, g := range all {
			if g.State != api.GrantRevoked {
				t.Errorf("%+v", g)
			}
		}
		_, err = s.At(now, Ada).GrantNode(ctx, node, api.CreateGrantRequest{Provider: "app", MemberOf: "rw"})
		WantCode(t, err, api.CodeConflict) // a disabled node gets no grant
		_, err = s.At(now, Ada).RevokeGrant(ctx, node, "app")
		WantCode(t, err, api.CodeNotFound)
		if err := s.At(now, Ada).RemoveProvider(ctx, "app"); err != nil {
			t.Error(err)
		}
		CheckStore(t, s)
	})
}

// A role is not created if its provider stopped offering the parent role meanwhile. That also
// covers the pending grants of a provider from before roles were listed.
func TestPendingGrantNeedsOfferedRole(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		Must[api.Provider](t)(s.Grants.SaveProvider(ctx, StartTime, Ada, AppProvider))
		Must[api.Grant](t)(s.At(StartTime, Ada).GrantNode(ctx, node, api.CreateGrantRequest{Provider: "app", MemberOf: "rw"}))
		work := Must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, StartTime))[0]
		if err := s.Grants.CheckGrantPending(ctx, work); err != nil {
			t.Fatal(err)
		}
		_, err := s.Grants.SaveProviderRoles(ctx, StartTime, Ada, "app", api.ProviderRoles{Roles: []string{""}})
		WantCode(t, err, api.CodeInvalid)
		Must[api.Provider](t)(s.Grants.SaveProviderRoles(ctx, StartTime, Ada, "app", api.ProviderRoles{Roles: []string{"ro"}}))
		WantCode(t, s.Grants.CheckGrantPending(ctx, work), api.CodeForbidden)
	})
}

// Of two attempts to create an account, only the later can make the grant live. Since the
// earlier may still reach the provider, the revocation is repeated for a while.
func TestSlowCreationOfGrant(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, now := t.Context(), StartTime
		ok := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		due := func(after time.Duration, want int) (w grants.GrantWork) {
			t.Helper()
			now = now.Add(after)
			all := Must[[]grants.GrantWork](t)(s.Grants.GrantsDue(ctx, now))
			if len(all) != want {
				t.Fatalf("due: %+v, want %d", all, want)
			}
			return append(all, w)[0]
		}
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), now)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		Must[api.Provider](t)(s.Grants.SaveProvider(ctx, now, Ada, AppProvider))
		Must[api.Grant](t)(s.At(now, Ada).GrantNode(ctx, node, api.CreateGrantRequest{Provider: "app", MemberOf: "rw"}))
		slow, simultaneous := due(0, 1), due(0, 1)
		ok(s.Grants.BeginGrantCreation(ctx, now, &slow))
		WantCode(t, s.Grants.BeginGrantCreation(ctx, now, &simultaneous), api.CodeConflict)
		due(grants.GrantTimeout-time.Second, 0)
		later := due(time.Second, 1)
		ok(s.Grants.BeginGrantCreation(ctx, now, &later))
		WantCode(t, s.Grants.CheckGrantPending(ctx, slow), api.CodeConflict)
		slow.Secret, later.Secret = "slow", "later"
		ok(s.Grants.RecordGrantResult(ctx, now, slow, nil))
		ok(s.Grants.RecordGrantResult(ctx, now, later, nil))

		moved := api.AddProviderRequest{Name: "app", Kind: api.ProviderPostgreSQL, URL: "postgres://granter:new@db1,db2/app", Replace: true}
		if p := Must[api.Provider](t)(s.Grants.SaveProvider(ctx, now, Ada, moved)); p.Address != "db1:5432,db2:5432/app" || len(p.Roles) != 1 {
			t.Errorf("%+v", p)
		}
		Must[api.Grant](t)(s.At(now, Ada).RevokeGrant(ctx, node, "app"))
		revocation := due(0, 1)
		if revocation.Secret != "later" || revocation.URL != moved.URL {
			t.Errorf("%+v", revocation)
		}
		ok(s.Grants.RecordGrantResult(ctx, now, revocation, nil))
		ok(s.Grants.RecordGrantResult(ctx, now, due(time.Minute, 1), nil))
		ok(s.Grants.RecordGrantResult(ctx, now, due(2*time.Hour, 1), errors.New("no route to host")))
		ok(s.Grants.RecordGrantResult(ctx, now, due(time.Minute, 1), nil))
		due(time.Hour, 0)
		ok(s.Grants.RecordGrantResult(ctx, now, slow, nil)) // its replica was frozen
		if w := due(0, 1); w.State != api.GrantRevoked {
			t.Errorf("%+v", w)
		}
		CheckStore(t, s)
	})
}
