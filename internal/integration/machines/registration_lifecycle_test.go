package machines_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

func TestMachineLifecycle(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(0)
		AnnounceAndSurvey(t, s, b, StartTime)
		k := CompleteSetup(t, s, b, StartTime.Add(time.Minute))

		r := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID))
		if r.State != api.Approved || r.BoundKeyID == "" || r.NodeID == "" || r.ApprovedAt == nil || r.SetupDeadline != nil || r.BundleTaken || r.Hostname != "node-ser0000" {
			t.Fatalf("registration: %+v", r)
		}
		if strings.Contains(string(r.Sysinfo), "planted") {
			t.Fatal("a boot secret was stored")
		}
		rec := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.MAC))
		if rec.State != api.Enrolled || rec.ServerUUID != b.UUID || rec.AssignedImage == nil || rec.AssignedImage.Digest != DigestNo(1) || rec.Address != "10.77.0.100" {
			t.Fatalf("boot record: %+v", rec)
		}
		ns := Must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{}))
		if len(ns) != 1 || ns[0].ID != r.NodeID || ns[0].State != api.NodeInitializing || ns[0].Policy != api.PolicyInService {
			t.Fatalf("nodes: %+v", ns)
		}
		for _, purpose := range []string{"log", "metadata", "move"} {
			if key := Must[registration.TicketKey](t)(s.Registration.TicketKey(ctx, StartTime, Ada, b.UUID, api.TicketKind(purpose))).Key; len(key) != 32 {
				t.Fatalf("%s key has %d bytes", purpose, len(key))
			}
		}
		c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, k.APIKey, ""))
		if c.ServerUUID != b.UUID || c.Scope != api.ScopeAgent || c.KeyID != r.BoundKeyID {
			t.Fatalf("the agent key authenticates as %+v", c)
		}
		// After the second boot the agent reports, and the node enters service.
		Must[api.Registration](t)(s.At(StartTime.Add(2*time.Minute), c).Refresh(ctx, api.RefreshRequest{Attempt: 1, Sysinfo: b.Sysinfo(), Version: "1"}))
		if ns := Must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{})); ns[0].State != api.NodeInService {
			t.Fatalf("nodes: %+v", ns)
		}
		// Disabling revokes the key, and deleting decommissions the node.
		Must[api.Registration](t)(s.At(StartTime.Add(time.Hour), Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
		_, err := s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		for range 2 {
			if err := s.At(StartTime.Add(time.Hour), Ada).DeleteRegistration(ctx, b.UUID, b.UUID); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.Registration.Registration(ctx, b.UUID)
		WantCode(t, err, api.CodeNotFound)
		if rec := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.MAC)); rec.State != api.BootDecommissioned || rec.Address == "" {
			t.Fatalf("boot record: %+v", rec)
		}
		if ns := Must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{})); ns[0].State != api.NodeDecommissioned {
			t.Fatalf("nodes: %+v", ns)
		}
		CheckStore(t, s)
	})
}

func TestReadUnknownBootRecord(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		rec := Must[api.BootRecord](t)(s.Netboot.BootRecord(t.Context(), "52-54-0-0-0-9"))
		if rec.MAC != "52:54:00:00:00:09" || rec.State != api.Discovered || !rec.Synthesized {
			t.Fatalf("%+v", rec)
		}
		if rs := Must[[]api.BootRecord](t)(api.All(t.Context(), s.Netboot.BootRecords, api.BootFilter{})); len(rs) != 0 {
			t.Fatalf("a read created %+v", rs)
		}
		_, err := api.All(t.Context(), s.Registrations, api.RegistrationFilter{State: "wild"})
		WantCode(t, err, api.CodeInvalid)
		for _, st := range api.RegistrationStates {
			if !strings.Contains(err.Error(), string(st)) {
				t.Errorf("%v does not name %s", err, st)
			}
			Must[[]api.Registration](t)(api.All(t.Context(), s.Registrations, api.RegistrationFilter{State: st}))
		}
	})
}

// TestHostnameSurvivesAnnouncement checks that the approved hostname survives a canceled
// setup and a new announcement, in which a bare machine reports no hostname.
func TestHostnameSurvivesAnnouncement(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		b := MachineNo(1)
		AnnounceAndSurvey(t, s, b, StartTime)
		a := BuildApproval(t.Context(), s, b, StartTime)
		a.Plan.Hostname = "web2"
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(t.Context(), StartTime, Ada, b.UUID, a))
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(t.Context(), b.UUID, lifecycle.CancelSetup))
		Must[api.Announced](t)(s.Registration.SaveAnnouncement(t.Context(), StartTime, BooterCaller, b.Announcement("s2")))
		if r := Must[api.Registration](t)(s.Registration.Registration(t.Context(), b.UUID)); r.Hostname != "web2" || r.State != api.AwaitingSetup {
			t.Errorf("state %s, hostname %q", r.State, r.Hostname)
		}
	})
}
