package fleet

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/setup"
)

var (
	booterCaller = api.Caller{KeyID: "booterkey001", Scope: api.ScopeBooter, Source: "192.0.2.2"}
	anonymous    = api.Caller{Source: "10.77.0.101"}
	publicKey    = base64.StdEncoding.EncodeToString(make([]byte, 31)) // opaque to the store
)

// testMachine is a simulated machine.
type testMachine struct{ uuid, mac, serial string }

func machineNo(n int) testMachine {
	return testMachine{fmt.Sprintf("4c4c4544-0000-4000-8000-%012x", n+1), fmt.Sprintf("52:54:00:00:%02x:%02x", n>>8, n&255), fmt.Sprintf("SER%04d", n)}
}

func (b testMachine) sysinfo() json.RawMessage {
	return json.RawMessage(fmt.Sprintf(`{"UUID":%q,"Hostname":"","Manufacturer":"QEMU","Product":"Standard PC","Serial Number":%q,"MiB of Memory":"2048",
"Boot Parameters":{"root_shadow":"$5$planted-shadow-hash"},"Network Interfaces":{"net0":{"MAC Address":%q,"ip4addr":"","Link Status":"up","NIC Names":["admin"]}}}`, b.uuid, b.serial, b.mac))
}

func (b testMachine) announcement(session string) api.Announcement {
	return api.Announcement{ServerUUID: b.uuid, MAC: b.mac, Session: session, Source: "10.77.0.101", PublicKey: publicKey, Booter: "b1", Sysinfo: b.sysinfo()}
}

func (b testMachine) disks() []api.Disk {
	return []api.Disk{{Path: "/dev/vdb", Serial: b.serial + "-B", Size: 10 << 30}, {Path: "/dev/vdc", Serial: b.serial + "-C", Size: 10 << 30}}
}

func (b testMachine) plan(pi *api.ImageRef) api.SetupPlan {
	p := api.SetupPlan{ServerUUID: b.uuid, Serial: b.serial, Pool: api.ZFS, Layout: "mirror", Compression: "on", Hostname: "node-" + strings.ToLower(b.serial),
		VDevs: []api.VDev{{Type: "mirror", Disks: b.disks()}}, Image: pi}
	p.Digest = setup.PlanDigest(p)
	return p
}

func testPolicy() api.BootPolicy {
	p := api.DefaultBootPolicy()
	p.EnrollmentImage = &api.ImageRef{Name: "enroll"}
	p.Networks = []api.AdminNetwork{{Name: "admin", Prefix: "10.77.0.0/24", Start: "10.77.0.100", End: "10.77.0.199", Gateway: "10.77.0.1"}}
	return p
}

func digestNo(n int) string { return fmt.Sprintf("sha256:%064x", n) }

// setUpSite adds an enrollment image and a boot policy that admits machines.
func setUpSite(t testing.TB, s *Fleet) {
	t.Helper()
	must[api.Image](t)(s.Images.SaveImage(t.Context(), startTime, ada, api.Image{Name: "enroll", Kind: api.LinuxImage, Digest: digestNo(1)}))
	must[api.BootPolicy](t)(s.At(startTime, ada).SetBootPolicy(t.Context(), testPolicy()))
}

// announceAndSurvey brings a machine to awaiting_setup with its disks surveyed.
func announceAndSurvey(t testing.TB, s *Fleet, b testMachine, now time.Time) {
	t.Helper()
	ctx := t.Context()
	rs := must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, now, booterCaller, "b1", []api.Sighting{{MAC: b.mac, Arch: 7, At: now}}))
	if len(rs) != 1 || rs[0].State != api.Enrolling || rs[0].Address == "" {
		t.Fatalf("sighted: %+v", rs)
	}
	a := must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, now, booterCaller, b.announcement("s1")))
	if a.State != api.AwaitingSetup || !a.Survey {
		t.Fatalf("announced: %+v", a)
	}
	if err := s.Registration.RecordSurvey(ctx, now, booterCaller, b.uuid, api.Survey{Session: "s1", Disks: b.disks()}); err != nil {
		t.Fatal(err)
	}
}

func newApproval(t testing.TB, s *Fleet, b testMachine, now time.Time) registration.Approval {
	t.Helper()
	return buildApproval(t.Context(), s, b, now)
}

// buildApproval builds an approval from the store's current state, ignoring errors.
func buildApproval(ctx context.Context, s *Fleet, b testMachine, now time.Time) registration.Approval {
	r, _ := s.Registration.Registration(ctx, b.uuid)
	p, _ := s.Netboot.BootPolicy(ctx)
	g, _ := s.Registration.SetupInputs(ctx, b.uuid)
	a := registration.Approval{Plan: b.plan(p.EnrollmentImage), Session: g.Session, LayoutValid: true, Confirmed: true, Deadline: now.Add(api.SetupDeadline)}
	a.ReviewedDigest = a.Plan.Digest
	if r.SurveyedAt != nil {
		a.SurveyedAt = *r.SurveyedAt
	}
	return a
}

// capturedSecrets captures the secrets of a setup bundle.
type capturedSecrets struct{ registration.Secrets }

func (k *capturedSecrets) seal(r api.Registration, key string, v registration.Secrets) (api.TakenBundle, error) {
	k.Secrets = v
	return api.TakenBundle{Epoch: r.SetupEpoch, Script: setup.Script, Env: map[string]string{"MUSTER_SERVER_UUID": r.ServerUUID}}, nil
}

func (k *capturedSecrets) proof(b testMachine, epoch int64) string {
	return setup.Proof(k.ProofKey, b.uuid, epoch)
}

// completeSetup runs a machine's setup, from awaiting_setup to approved.
func completeSetup(t testing.TB, s *Fleet, b testMachine, now time.Time) capturedSecrets {
	t.Helper()
	ctx := t.Context()
	g := must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, now, ada, b.uuid, newApproval(t, s, b, now)))
	var k capturedSecrets
	must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, now, booterCaller, b.uuid, api.TakeRequest{Epoch: g.Epoch, Session: "s1"}, k.seal))
	if err := s.At(now, booterCaller).SetupComplete(ctx, b.uuid, api.SetupOutcome{Epoch: g.Epoch, Proof: k.proof(b, g.Epoch), MACs: []string{b.mac}}); err != nil {
		t.Fatal(err)
	}
	return k
}

func stateOf(t testing.TB, s *Fleet, uuid string) api.RegistrationState {
	t.Helper()
	return must[api.Registration](t)(s.Registration.Registration(t.Context(), uuid)).State
}

func TestMachineLifecycle(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(0)
		announceAndSurvey(t, s, b, startTime)
		k := completeSetup(t, s, b, startTime.Add(time.Minute))

		r := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid))
		if r.State != api.Approved || r.BoundKeyID == "" || r.NodeID == "" || r.ApprovedAt == nil || r.SetupDeadline != nil || r.BundleTaken || r.Hostname != "node-ser0000" {
			t.Fatalf("registration: %+v", r)
		}
		if strings.Contains(string(r.Sysinfo), "planted") {
			t.Fatal("a boot secret was stored")
		}
		rec := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.mac))
		if rec.State != api.Enrolled || rec.ServerUUID != b.uuid || rec.AssignedImage == nil || rec.AssignedImage.Digest != digestNo(1) || rec.Address != "10.77.0.100" {
			t.Fatalf("boot record: %+v", rec)
		}
		ns := must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{}))
		if len(ns) != 1 || ns[0].ID != r.NodeID || ns[0].State != api.NodeInitializing || ns[0].Policy != api.PolicyInService {
			t.Fatalf("nodes: %+v", ns)
		}
		for _, purpose := range []string{"console", "metadata", "move"} {
			if key := must[registration.TicketKey](t)(s.Registration.TicketKey(ctx, startTime, ada, b.uuid, api.TicketKind(purpose))).Key; len(key) != 32 {
				t.Fatalf("%s key has %d bytes", purpose, len(key))
			}
		}
		c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, k.APIKey, ""))
		if c.ServerUUID != b.uuid || c.Scope != api.ScopeAgent || c.KeyID != r.BoundKeyID {
			t.Fatalf("the agent key authenticates as %+v", c)
		}
		// After the second boot the agent reports, and the node enters service.
		must[api.Registration](t)(s.At(startTime.Add(2*time.Minute), c).Refresh(ctx, api.RefreshRequest{Epoch: 1, Sysinfo: b.sysinfo(), Version: "1"}))
		if ns := must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{})); ns[0].State != api.NodeInService {
			t.Fatalf("nodes: %+v", ns)
		}
		// Disabling revokes the key, and deleting decommissions the node.
		must[api.Registration](t)(s.At(startTime.Add(time.Hour), ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
		_, err := s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		for range 2 {
			if err := s.At(startTime.Add(time.Hour), ada).DeleteRegistration(ctx, b.uuid); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.Registration.Registration(ctx, b.uuid)
		wantCode(t, err, api.CodeNotFound)
		if rec := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.mac)); rec.State != api.BootDecommissioned || rec.Address == "" {
			t.Fatalf("boot record: %+v", rec)
		}
		if ns := must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{})); ns[0].State != api.NodeDecommissioned {
			t.Fatalf("nodes: %+v", ns)
		}
		checkStore(t, s)
	})
}

func TestReadUnknownBootRecord(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		rec := must[api.BootRecord](t)(s.Netboot.BootRecord(t.Context(), "52-54-0-0-0-9"))
		if rec.MAC != "52:54:00:00:00:09" || rec.State != api.Discovered || !rec.Synthesized {
			t.Fatalf("%+v", rec)
		}
		if rs := must[[]api.BootRecord](t)(api.All(t.Context(), s.Netboot.BootRecords, api.BootFilter{})); len(rs) != 0 {
			t.Fatalf("a read created %+v", rs)
		}
		_, err := api.All(t.Context(), s.Registrations, api.RegistrationFilter{State: "wild"})
		wantCode(t, err, api.CodeInvalid)
		for _, st := range api.RegistrationStates {
			if !strings.Contains(err.Error(), string(st)) {
				t.Errorf("%v does not name %s", err, st)
			}
			must[[]api.Registration](t)(api.All(t.Context(), s.Registrations, api.RegistrationFilter{State: st}))
		}
	})
}

// TestHostnameSurvivesAnnouncement checks that the approved hostname survives a canceled
// setup and a new announcement, in which a bare machine reports no hostname.
func TestHostnameSurvivesAnnouncement(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		setUpSite(t, s)
		b := machineNo(1)
		announceAndSurvey(t, s, b, startTime)
		a := newApproval(t, s, b, startTime)
		a.Plan.Hostname = "web2"
		must[api.SetupGrant](t)(s.Registration.SaveApproval(t.Context(), startTime, ada, b.uuid, a))
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(t.Context(), b.uuid, lifecycle.CancelSetup))
		must[api.Announced](t)(s.Registration.SaveAnnouncement(t.Context(), startTime, booterCaller, b.announcement("s2")))
		if r := must[api.Registration](t)(s.Registration.Registration(t.Context(), b.uuid)); r.Hostname != "web2" || r.State != api.AwaitingSetup {
			t.Errorf("state %s, hostname %q", r.State, r.Hostname)
		}
	})
}
