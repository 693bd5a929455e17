package controltest

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

// TwoNodes enrolls two nodes and returns their sorted IDs.
func TwoNodes(t testing.TB, s *Fixture) (ids []string) {
	t.Helper()
	SetUpSite(t, s)
	for i := 1; i <= 2; i++ {
		SetUpNode(t, s, MachineNo(i), StartTime)
		ids = append(ids, Must[api.Registration](t)(s.Registration.Registration(t.Context(), MachineNo(i).UUID)).NodeID)
	}
	slices.Sort(ids)
	return ids
}

// ChildBlueprint returns a blueprint with the given nodes. The argument parent may be nil.
// placements[i] lists the placements of module "web" on nodes[i]. Each is written as "ID STATE", or
// as "ID STATE OLD_ID" if it replaces another placement.
func ChildBlueprint(parent *api.Blueprint, id string, nodes []string, placements ...[]string) *api.Blueprint {
	b := &api.Blueprint{ID: id, CreatedAt: StartTime, Reason: "a test", Modules: []module.Module{{Name: "web", Version: 1}}}
	if parent != nil {
		b.Parent = parent.ID
	}
	for i, n := range nodes {
		bn := api.BlueprintNode{ID: n, State: api.NodeInService, Generation: 1, IDCounter: 9}
		if i < len(placements) {
			for _, spec := range placements[i] {
				words := append(strings.Fields(spec), "") // OLD_ID defaults to ""
				p := api.BlueprintPlacement{
					Placement: api.Placement{ID: words[0], Module: "web", Kind: api.PlacementService, State: api.PlacementState(words[1])},
					Name:      "web-" + words[0], Version: 1, Since: 1, Replaces: words[2]}
				if p.HasEnded() {
					p.RunState = api.RunRemoving
				}
				bn.Placements = append(bn.Placements, p)
			}
		}
		b.Nodes = append(b.Nodes, bn)
	}
	return b
}

// MustSetTarget makes b the target blueprint, and returns it.
func (s *Fixture) MustSetTarget(t testing.TB, b *api.Blueprint) *api.Blueprint {
	t.Helper()
	report := api.PlanReport{Blueprint: b.ID, Done: []api.PlanLine{{Text: "done"}}}
	Must[api.BlueprintEntry](t)(s.Planning.AdvanceTarget(t.Context(), StartTime, Ada, b, report, time.Time{}))
	return b
}

// SerialOf returns the serial number of a node's machine.
func SerialOf(t testing.TB, s *Fixture, node string) string {
	t.Helper()
	return Must[api.NodeDetail](t)(s.Nodes.LoadNode(t.Context(), node)).Serial
}

// Scheduler is the identity with which tests call the API as an external scheduler, such as
// Kubernetes, that claims nodes and disks for its workloads.
var Scheduler = api.Caller{KeyID: "kube", Scope: api.ScopeFull}

// FileSecret is the content of the secret file in SampleDeclaration.
const FileSecret = "a planted file's secret"

// SampleDeclaration returns a parsed declaration that contains a secret.
func SampleDeclaration(t testing.TB, motd string) resource.Declaration {
	t.Helper()
	return Must[resource.Declaration](t)(resource.Parse("test", []byte(`{"values": {"port": "80"}, "resources": [
{"file": {"path": "/etc/motd", "content": "`+motd+`"}},
{"file": {"path": "/etc/secret", "content": "`+FileSecret+`", "secret": true}}]}`)))
}

// SampleReport returns an agent's report on applying generation 1 of its declaration. The first argument
// is the report's time, as an offset from StartTime.
func SampleReport(at time.Duration, o resource.Outcome, lines ...resource.Line) resource.Report {
	return resource.Report{Generation: 1, Trigger: "timer", Started: StartTime.Add(at), Finished: StartTime.Add(at), Version: "1", Outcome: o, Lines: lines}
}

// ExerciseLink gives a node a declaration, and stores one of each kind of report that an agent sends.
func ExerciseLink(t testing.TB, s *Fixture, node string) {
	t.Helper()
	ctx, by := t.Context(), api.Caller{NodeID: node, KeyID: "k", Scope: api.ScopeAgent}
	Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, SampleDeclaration(t, "hello")))
	owned := EncodeOwned(resource.Owned{Ref: "file:/etc/motd", Origin: resource.OriginCreated, Since: StartTime, Generation: 1})
	poll := api.LinkPoll{CurrentGeneration: 1, Version: "1", Capability: 1, BootID: "b"}
	for _, err := range []error{
		s.At(StartTime, by).LinkReport(ctx, SampleReport(0, resource.OutcomeFailed, resource.Line{Ref: "file:/etc/motd", Outcome: resource.OutcomeFailed})),
		s.At(StartTime, by).SetLinkOwnedJSON(ctx, owned, 1),
		s.At(StartTime, by).LinkProfile(ctx, api.Profile{Facts: map[string]string{"os": "debian"}}),
		ErrorOf(s.At(StartTime, by).LinkSoftware(ctx, api.Software{})),
		ErrorOf(s.Delivery.SaveHealth(ctx, StartTime, by, []api.PlacementHealth{{ID: "p1", Healthy: true, CaughtUp: true, Since: StartTime}}, true)),
		s.Delivery.WriteLinks(ctx, StartTime, []presence.NodeSeen{{NodeID: node, At: StartTime, Poll: poll}}),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
}

// NodeAuditActions returns the actions of the audit entries about a node whose sequence numbers are
// greater than the given number.
func NodeAuditActions(t testing.TB, s *Fixture, node string, after int64) (actions []string) {
	t.Helper()
	for _, e := range Must[[]api.AuditEntry](t)(api.All(t.Context(), s.Audit, api.AuditFilter{Paging: api.AfterSeq(after), Subject: store.NodeSubject(node)})) {
		actions = append(actions, e.Action)
	}
	return actions
}

// EncodeOwned returns the JSON of a list of owned resources.
func EncodeOwned(all ...resource.Owned) string {
	list, _ := json.Marshal(all)
	return string(list)
}

// ReportPool reports a pool that has one group of the given disks and tolerates the given
// number of failures.
func ReportPool(t testing.TB, s *Fixture, node string, tolerance int, disks ...api.NodeDisk) {
	t.Helper()
	p := inventory.Pool{Kind: api.ZFS, GUID: "1", Groups: []inventory.PoolGroup{{Type: "mirror", FaultTolerance: tolerance}}}
	for _, d := range disks {
		p.Groups[0].Members = append(p.Groups[0].Members, inventory.PoolMember{Identity: d.Disk.Identity(), Name: d.Disk.Path, State: inventory.MemberOnline})
	}
	ReportProfile(t, s, node, inventory.Profile{Pool: &p})
}

// ReportProfile sends a node's inventory profile as its agent does, and records a poll from the agent.
func ReportProfile(t testing.TB, s *Fixture, node string, current inventory.Profile) {
	t.Helper()
	text, err := json.Marshal(current)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.At(StartTime, api.Caller{NodeID: node}).LinkProfile(t.Context(), api.Profile{Profile: text}); err != nil {
		t.Fatal(err)
	}
	poll := api.LinkPoll{Version: "1", Capability: api.Capability, BootID: "b"}
	MustSucceed(t, s.Delivery.WriteLinks(t.Context(), StartTime, []presence.NodeSeen{{NodeID: node, At: StartTime, Poll: poll}}))
}

// AppProvider is a request to add a PostgreSQL provider with one role.
var AppProvider = api.AddProviderRequest{Name: "app", Kind: api.ProviderPostgreSQL, URL: "postgres://granter:planted@db1:6432/app", Roles: []string{"rw"}}

// HardwareWith returns an agent's hardware report with the given disks.
func HardwareWith(b Machine, ds ...api.HardwareDisk) api.Hardware {
	return api.Hardware{Vendor: "QEMU", Product: "Standard PC", Serial: b.Serial, MemoryMiB: 2048, Disks: ds}
}

// DiskInSlot returns a disk of 10 GiB at /dev/SLOT.
func DiskInSlot(slot, serial string, contents ...api.Content) api.HardwareDisk {
	return api.HardwareDisk{Disk: api.Disk{Path: "/dev/" + slot, Serial: serial, Size: 10 << 30, Contents: contents}, Slot: slot, Firmware: "1.0"}
}

// PoolDisks returns the pool disks that a machine was set up with.
func PoolDisks(b Machine) []api.HardwareDisk {
	var all []api.HardwareDisk
	for _, d := range b.Disks() {
		all = append(all, DiskInSlot(strings.TrimPrefix(d.Path, "/dev/"), d.Serial, api.Content{Kind: "zpool", Name: "zones"}))
	}
	return all
}

// DiskFixture is a fixture of two nodes whose agents report hardware.
type DiskFixture struct {
	T       *testing.T
	Fixture *Fixture
	Now     time.Time
	Nodes   [2]string
}

// NewDiskFixture sets up a site and two nodes in s.
func NewDiskFixture(t *testing.T, s *Fixture) *DiskFixture {
	g := &DiskFixture{T: t, Fixture: s, Now: StartTime}
	SetUpSite(t, s)
	for i := range g.Nodes {
		SetUpNode(t, s, MachineNo(i+1), StartTime)
		g.Nodes[i] = Must[api.Registration](t)(s.Registration.Registration(t.Context(), MachineNo(i+1).UUID)).NodeID
	}
	return g
}

// ReportDisks advances g.Now by a minute, and reports that g.Nodes[i] has the given disks in addition
// to those of its pool. It sends the same report twice.
func (g *DiskFixture) ReportDisks(i int, ds ...api.HardwareDisk) {
	g.T.Helper()
	g.Now = g.Now.Add(time.Minute)
	machine := MachineNo(i + 1)
	for range 2 {
		hardware := HardwareWith(machine, append(PoolDisks(machine), ds...)...)
		MustSucceed(g.T, g.Fixture.At(g.Now, api.Caller{NodeID: g.Nodes[i]}).LinkHardware(g.T.Context(), hardware))
	}
}

// Adopt advances Now by a second, and adopts a disk of node i.
func (g *DiskFixture) Adopt(i int, disk string) (api.AdoptedDisk, error) {
	g.Now = g.Now.Add(time.Second)
	return g.Fixture.At(g.Now, Ada).AdoptDisk(g.T.Context(), g.Nodes[i], api.AdoptDiskRequest{Disk: disk})
}

// DiskBySerial returns the newest disk record of g.Nodes[i] that has the given serial number.
func (g *DiskFixture) DiskBySerial(i int, serial string) (d api.NodeDisk) {
	g.T.Helper()
	for _, k := range Must[api.NodeDetail](g.T)(g.Fixture.Nodes.LoadNode(g.T.Context(), g.Nodes[i])).Disks {
		if k.Disk.Serial == serial {
			d = k
		}
	}
	return d
}

// MotdModule returns a module that puts a file on each node.
func MotdModule(text string) module.Module {
	return module.Module{
		Name:      "motd",
		Place:     module.Rule{EachNode: true},
		Resources: []resource.Resource{{File: &resource.File{Path: "/etc/motd", Content: text}}},
	}
}

// PendingCommands returns the kinds of the commands that wait for a node, separated by spaces.
func PendingCommands(t testing.TB, s *Fixture, node string) string {
	t.Helper()
	var all []string
	for _, o := range Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(t.Context(), node, 99)).Commands {
		all = append(all, string(o.Kind))
	}
	return strings.Join(all, " ")
}

// ReportRetired sends the final report of an agent that has retired.
func ReportRetired(t testing.TB, s *Fixture, node string) {
	t.Helper()
	r := SampleReport(time.Hour, resource.OutcomeOK)
	r.Trigger = resource.TriggerRetire
	if err := s.At(StartTime.Add(time.Hour), api.Caller{NodeID: node, Scope: api.ScopeAgent}).LinkReport(t.Context(), r); err != nil {
		t.Fatal(err)
	}
}

// BMCPassword is the password of the tests' BMCs.
const BMCPassword = "planted-bmc-password"

// ConfirmBMC stores a verified BMC for a machine, without connecting to one.
func ConfirmBMC(t testing.TB, s *Fixture, machine string) {
	t.Helper()
	Must[api.MachinePower](t)(s.Power.SaveVerifiedBMC(t.Context(), StartTime, Ada, machine, power.VerifiedBMC{
		ConfirmBMCRequest: api.ConfirmBMCRequest{Protocol: api.BMCIPMI, Address: "192.0.2.9", Username: "root", Password: BMCPassword},
		Identity:          Must[power.BMCIdentity](t)(s.Power.BMCIdentity(t.Context(), machine)),
		PowerObservation:  power.PowerObservation{State: api.PowerOn, At: StartTime}}))
}

// StoredBMC returns the database's row for a machine's BMC, or nil.
func StoredBMC(t testing.TB, s *Fixture, uuid string) (b *store.BMC) {
	t.Helper()
	if err := s.Read(t.Context(), "looking", func(r *db.ReadTx) (err error) {
		b, err = store.FindBMC(r, uuid)
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return b
}

// LeaseBMCs leases the BMCs that are due to be contacted, and fails the test unless it gets the
// wanted number of leases.
func LeaseBMCs(t testing.TB, s *Fixture, now time.Time, want int) []power.BMCLease {
	t.Helper()
	leases := Must[[]power.BMCLease](t)(s.Power.LeaseBMCs(t.Context(), now, func(*api.Node) {}))
	if len(leases) != want {
		t.Fatalf("%v after the start: %d leases, want %d", now.Sub(StartTime), len(leases), want)
	}
	return leases
}

// RecoveryKey is an age public key for a trust quorum's policy.
const RecoveryKey = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"

// DeclarationWithSecret returns a declaration of one file that contains the named secret.
func DeclarationWithSecret(name string) resource.Declaration {
	return resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/etc/key", Secret: true, Template: "{{ secret_" + name + " }}"}}}}
}
