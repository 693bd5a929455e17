package controltest

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/setup"
)

// TryEnroll tries to enroll a machine with an enrollment token if method is "token". With any other
// method, the machine registers and asks for an approval code.
func TryEnroll(t testing.TB, s *Fixture, method string, b Machine) error {
	t.Helper()
	if method == "token" {
		tok, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		_, err := s.Registration.RedeemToken(t.Context(), StartTime, Anonymous, b.EnrollRequest(tok, secret, 1))
		return err
	}
	_, err := s.Registration.SaveRegistration(t.Context(), StartTime, Anonymous, b.RegisterRequest())
	return err
}

// EnrollRequest returns the machine's request to enroll with a token.
func (b Machine) EnrollRequest(tok api.IssuedEnrollmentToken, secret []byte, nonce int) api.EnrollRequest {
	return api.EnrollRequest{TokenID: tok.ID, Secret: base64.RawURLEncoding.EncodeToString(secret), Nonce: fmt.Sprintf("%032x", nonce),
		ServerUUID: b.UUID, Hostname: "node-1", Sysinfo: b.Sysinfo()}
}

// IssueToken returns a new enrollment token and its secret.
func IssueToken(t testing.TB, s *Fixture, n api.IssueEnrollmentTokenRequest) (api.IssuedEnrollmentToken, []byte) {
	t.Helper()
	tok, secret, err := s.Registration.CreateEnrollmentToken(t.Context(), StartTime, Ada, n)
	if err != nil {
		t.Fatal(err)
	}
	return tok, secret
}

// LoadMachine returns a machine's lifecycle state and the loaded machine.
func LoadMachine(t testing.TB, s *Fixture, uuid string) (st lifecycle.State, m *store.Machine) {
	t.Helper()
	if err := s.Snapshot(t.Context(), "looking", func(r *db.ReadTx) (err error) {
		m, err = store.FindMachine(r, uuid)
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return m.State(), m
}

// WantLifecycleState checks that the stored state of a machine equals the state that the lifecycle rules
// produce when they apply the events to the starting state, which is startState. f says which
// preconditions of the transitions hold.
func WantLifecycleState(t testing.TB, s *Fixture, startState lifecycle.State, uuid string, f lifecycle.Facts, events ...api.Event) {
	t.Helper()
	want := startState
	for _, e := range events {
		var err error
		// -1 applies the event to the machine itself, not to one of its disks or boot records.
		if want, err = lifecycle.Apply(want, e, -1, f); err != nil {
			t.Fatalf("%s: %v", e, err)
		}
	}
	have, _ := LoadMachine(t, s, uuid)
	// Ignore Planned, because the lifecycle rules do not determine which disks a setup plan names.
	for _, st := range []*lifecycle.State{&want, &have} {
		for i := range st.Disks {
			st.Disks[i].Planned = false
		}
	}
	if diff := cmp.Diff(want, have); diff != "" {
		t.Errorf("after %v (-want +stored):\n%s", events, diff)
	}
	CheckStore(t, s)
}

// NoBlockers are facts under which nothing blocks a lifecycle transition.
var NoBlockers = lifecycle.Facts{
	NothingPlaced: true, NoReservation: true, NoMove: true, Acknowledged: true,
	EnrollmentImage: true, Inventory: true, NothingRuns: true, Unclaimed: true,
}

// SetUpNode sets up a machine and brings its node into service.
func SetUpNode(t testing.TB, s *Fixture, b Machine, now time.Time) CapturedSecrets {
	t.Helper()
	AnnounceAndSurvey(t, s, b, now)
	k := CompleteSetup(t, s, b, now)
	c := Must[api.Caller](t)(s.CallerOf(t.Context(), now, k.APIKey, ""))
	Must[api.Registration](t)(s.At(now, c).Refresh(t.Context(), api.RefreshRequest{Attempt: 1, Sysinfo: b.Sysinfo(), Version: "1"}))
	if _, m := LoadMachine(t, s, b.UUID); m.Node.State != api.NodeInService {
		t.Fatalf("node: %+v", m.Node)
	}
	return k
}

// InsertPlacement inserts a placement row directly, without a blueprint.
func InsertPlacement(t testing.TB, s *Fixture, node, id, kind, state string) {
	t.Helper()
	ExecSQL(t, s, fmt.Sprintf(`
INSERT INTO placements (placement_id, node_id, disk_id, module, kind, state, created_at, seq)
VALUES ('%s', '%s', '', 'web', '%s', '%s', 1, 1)`, id, node, kind, state))
}

var (
	BooterCaller = api.Caller{KeyID: "booterkey001", Scope: api.ScopeBooter, Source: "192.0.2.2"}
	Anonymous    = api.Caller{Source: "10.77.0.101"}
	PublicKey    = base64.StdEncoding.EncodeToString(make([]byte, 31)) // opaque to the store
)

// A Machine holds the identifiers of a simulated machine.
type Machine struct{ UUID, MAC, Serial string }

// MachineNo returns the simulated machine with the number n.
func MachineNo(n int) Machine {
	return Machine{
		UUID:   SampleUUID(n),
		MAC:    fmt.Sprintf("52:54:00:00:%02x:%02x", n>>8, n&255),
		Serial: fmt.Sprintf("SER%04d", n),
	}
}

// Sysinfo returns the machine's description of its hardware. It includes a password hash, so
// that tests can check that the hash never leaks.
func (b Machine) Sysinfo() json.RawMessage {
	return json.RawMessage(fmt.Sprintf(`{"UUID":%q,"Hostname":"","Manufacturer":"QEMU","Product":"Standard PC","Serial Number":%q,"MiB of Memory":"2048",
"Boot Parameters":{"root_shadow":"$5$planted-shadow-hash"},`+
		`"Network Interfaces":{"net0":{"MAC Address":%q,"ip4addr":"","Link Status":"up","NIC Names":["admin"]}}}`, b.UUID, b.Serial, b.MAC))
}

// Announcement returns what booter b1 sends to the control plane when the machine connects to that
// booter. session is the ID of the connection.
func (b Machine) Announcement(session string) api.Announcement {
	return api.Announcement{ServerUUID: b.UUID, MAC: b.MAC, Session: session, Source: "10.77.0.101", PublicKey: PublicKey, Booter: "b1", Sysinfo: b.Sysinfo()}
}

// Disks returns the machine's two empty disks of 10 GiB.
func (b Machine) Disks() []api.Disk {
	return []api.Disk{{Path: "/dev/vdb", Serial: b.Serial + "-B", Size: 10 << 30}, {Path: "/dev/vdc", Serial: b.Serial + "-C", Size: 10 << 30}}
}

func (b Machine) plan(pi *api.ImageRef) api.SetupPlan {
	p := api.SetupPlan{ServerUUID: b.UUID, Serial: b.Serial, Pool: api.ZFS, Layout: "mirror", Compression: "on", Hostname: "node-" + strings.ToLower(b.Serial),
		VDevs: []api.VDev{{Type: "mirror", Disks: b.Disks()}}, Image: pi}
	p.Digest = setup.PlanDigest(p)
	return p
}

// SitePolicy returns a boot policy with an enrollment image and the network 10.77.0.0/24.
func SitePolicy() api.BootPolicy {
	p := api.DefaultBootPolicy()
	p.EnrollmentImage = &api.ImageRef{Name: "enroll"}
	p.Networks = []api.AdminNetwork{{Name: "admin", Prefix: "10.77.0.0/24", Start: "10.77.0.100", End: "10.77.0.199", Gateway: "10.77.0.1"}}
	return p
}

// DigestNo returns a well-formed digest that differs for each n.
func DigestNo(n int) string { return fmt.Sprintf("sha256:%064x", n) }

// SetUpSite adds an enrollment image and a boot policy that admits machines.
func SetUpSite(t testing.TB, s *Fixture) {
	t.Helper()
	Must[api.Image](t)(s.Images.SaveImage(t.Context(), StartTime, Ada, api.Image{Name: "enroll", Kind: api.LinuxImage, Digest: DigestNo(1)}, false))
	Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(t.Context(), SitePolicy()))
}

// PausePlanning lets the drain of an empty node finish without the planner, which a Fixture does not run.
func PausePlanning(t testing.TB, s *Fixture) {
	t.Helper()
	Must[api.BlueprintTarget](t)(s.At(StartTime, Ada).SetPlanning(t.Context(), api.PlanningChange{Reason: "the test runs no planner"}))
}

// AddBooter adds a booter that serves the given networks.
func AddBooter(t testing.TB, s *Fixture, name string, networks ...string) {
	t.Helper()
	MustSucceed(t, s.Write(t.Context(), "adding a booter", StartTime, Ada, func(tx *store.Tx) error {
		return ErrorOf(registration.AddBooter(tx, name, networks))
	}))
}

// AnnounceAndSurvey brings a machine to awaiting_setup with its disks surveyed.
func AnnounceAndSurvey(t testing.TB, s *Fixture, b Machine, now time.Time) {
	t.Helper()
	ctx := t.Context()
	rs := Must[[]api.BootRecord](t)(s.At(now, BooterCaller).ReportSightings(ctx, "b1", []api.Sighting{{MAC: b.MAC, Arch: 7, At: now}}))
	if len(rs) != 1 || rs[0].State != api.Enrolling || rs[0].Address == "" {
		t.Fatalf("sighted: %+v", rs)
	}
	a := Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, now, BooterCaller, b.Announcement("s1")))
	if a.State != api.AwaitingSetup || !a.Survey {
		t.Fatalf("announced: %+v", a)
	}
	if err := s.Registration.RecordSurvey(ctx, now, BooterCaller, b.UUID, api.Survey{Session: "s1", Disks: b.Disks()}); err != nil {
		t.Fatal(err)
	}
}

// BuildApproval returns a valid approval of the machine's setup, based on its stored disk survey and
// the current boot policy. It ignores errors in reading those.
func BuildApproval(ctx context.Context, s *Fixture, b Machine, now time.Time) registration.Approval {
	r, _ := s.Registration.Registration(ctx, b.UUID)
	p, _ := s.Netboot.BootPolicy(ctx)
	g, _ := s.Registration.SetupInputs(ctx, b.UUID)
	a := registration.Approval{Plan: b.plan(p.EnrollmentImage), Session: g.Session, LayoutValid: true, Confirmed: true, Deadline: now.Add(api.SetupDeadline)}
	a.ReviewedDigest = a.Plan.Digest
	a.Plan.Labels = g.OfferedLabels()
	if r.SurveyedAt != nil {
		a.SurveyedAt = *r.SurveyedAt
	}
	return a
}

// CapturedSecrets holds the secrets of a setup bundle in the clear. Its Seal method stands in for the
// function that would encrypt them for the machine.
type CapturedSecrets struct{ registration.Secrets }

// Seal records the secrets, and returns a bundle without them.
func (k *CapturedSecrets) Seal(r api.Registration, key string, v registration.Secrets) (api.TakenBundle, error) {
	k.Secrets = v
	return api.TakenBundle{Attempt: r.SetupAttempt, Script: setup.Script, Env: map[string]string{"MUSTER_SERVER_UUID": r.ServerUUID}}, nil
}

// Proof returns the proof of success that the machine sends at the end of the given setup attempt.
func (k *CapturedSecrets) Proof(b Machine, attempt int64) string {
	return setup.Proof(k.ProofKey, b.UUID, attempt)
}

// CompleteSetup runs a machine's setup, from awaiting_setup to approved.
func CompleteSetup(t testing.TB, s *Fixture, b Machine, now time.Time) CapturedSecrets {
	t.Helper()
	return CompleteSetupWith(t, s, b, now, BuildApproval(t.Context(), s, b, now))
}

// CompleteSetupWith is CompleteSetup with a given approval.
func CompleteSetupWith(t testing.TB, s *Fixture, b Machine, now time.Time, a registration.Approval) CapturedSecrets {
	t.Helper()
	ctx := t.Context()
	g := Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, now, Ada, b.UUID, a))
	var k CapturedSecrets
	Must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, now, BooterCaller, b.UUID, api.TakeRequest{Attempt: g.Attempt, Session: "s1"}, k.Seal))
	outcome := api.SetupOutcome{Attempt: g.Attempt, Proof: k.Proof(b, g.Attempt), MACs: []string{b.MAC}}
	MustSucceed(t, s.At(now, BooterCaller).SetupComplete(ctx, b.UUID, outcome))
	return k
}

// StateOf returns the state of a machine's registration.
func StateOf(t testing.TB, s *Fixture, uuid string) api.RegistrationState {
	t.Helper()
	return Must[api.Registration](t)(s.Registration.Registration(t.Context(), uuid)).State
}

// SysinfoWithNIC returns the machine's sysinfo with an additional NIC.
func (b Machine) SysinfoWithNIC(mac string) json.RawMessage {
	var all map[string]any
	if err := json.Unmarshal(b.Sysinfo(), &all); err != nil {
		panic(err)
	}
	all["Network Interfaces"].(map[string]any)["net1"] = map[string]any{"MAC Address": mac}
	raw, err := json.Marshal(all)
	if err != nil {
		panic(err)
	}
	return raw
}

// MustImport imports rows that describe machines before they register (expected machines), at StartTime.
func MustImport(t testing.TB, s *Fixture, rows ...api.ExpectedRow) api.ImportedMachines {
	t.Helper()
	return Must[api.ImportedMachines](t)(s.At(StartTime, Ada).ImportMachines(t.Context(), api.MachineImport{Rows: rows}))
}

// ExpectedByHostname returns the imported machine with a hostname.
func ExpectedByHostname(t testing.TB, s *Fixture, hostname string) api.ExpectedMachine {
	t.Helper()
	for _, x := range Must[[]api.ExpectedMachine](t)(api.All(t.Context(), s.Registration.ExpectedMachines, api.ExpectedMachineFilter{})) {
		if x.Hostname == hostname {
			return x
		}
	}
	t.Fatalf("%s was not imported", hostname)
	return api.ExpectedMachine{}
}

// CurrentNode returns the node of the machine with this UUID.
func CurrentNode(t testing.TB, s *Fixture, uuid string) api.Node {
	t.Helper()
	_, m := LoadMachine(t, s, uuid)
	return m.Node
}

// RegisterRequest returns the machine's request for an approval code.
func (b Machine) RegisterRequest() api.RegisterRequest {
	return api.RegisterRequest{ServerUUID: b.UUID, Hostname: "node-1", Sysinfo: b.Sysinfo()}
}

// GiveOrder drains a node and gives it an order of a stage that needs that, as a rollout would.
func GiveOrder(t testing.TB, s *Fixture, node string, stage api.OrderStage) {
	t.Helper()
	MustSucceed(t, s.Write(t.Context(), "beginning a turn", StartTime, api.SystemCaller, func(tx *store.Tx) error {
		m, err := tx.LoadMachineByNode(node)
		if err != nil {
			return err
		}
		before := m.Node.Policy
		if err := tx.ApplyNodeEvent(m, lifecycle.Quiesce, lifecycle.Facts{}); err != nil {
			return err
		}
		return tx.GiveOrder(node, api.Order{ID: "order", Stage: stage}, before)
	}))
}

// AskPermission has a node's agent ask for the permission for the order from GiveOrder, and returns the answer.
func AskPermission(t testing.TB, s *Fixture, node, bootID string) (isGranted bool) {
	t.Helper()
	r := api.PermissionRequest{Order: "order", BootID: bootID, CurrentGeneration: api.MaxGeneration}
	return Must[api.Permission](t)(s.At(StartTime, api.Caller{NodeID: node}).LinkPermission(t.Context(), r)).Granted
}
