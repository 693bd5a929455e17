package fleet

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

func mustImport(t testing.TB, s *Fleet, rows ...api.ExpectedRow) api.ImportedMachines {
	t.Helper()
	return must[api.ImportedMachines](t)(s.At(startTime, ada).ImportMachines(t.Context(), api.MachineImport{Rows: rows}))
}

// expectedByHostname returns the imported machine with a hostname.
func expectedByHostname(t testing.TB, s *Fleet, hostname string) api.ExpectedMachine {
	t.Helper()
	for _, x := range must[[]api.ExpectedMachine](t)(api.All(t.Context(), s.Registration.ExpectedMachines, api.ExpectedMachineFilter{})) {
		if x.Hostname == hostname {
			return x
		}
	}
	t.Fatalf("%s was not imported", hostname)
	return api.ExpectedMachine{}
}

func currentNode(t testing.TB, s *Fleet, uuid string) api.Node {
	t.Helper()
	_, m := loadMachine(t, s, uuid)
	return m.Node
}

// An imported machine is matched by every enrollment method, is not approved by the
// match, and has its labels as soon as its node exists.
func TestImportedMachineIsMatched(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		boots, token, claims := machineNo(1), machineNo(2), machineNo(3)
		mustImport(t, s,
			api.ExpectedRow{Serial: strings.ToLower(boots.serial), MACs: []string{"52-54-00-00-00-01"}, Hostname: "web1", Pool: api.Btrfs, Layout: "mirror", Rack: "r1", Labels: map[string]string{"role": "web"}},
			api.ExpectedRow{MACs: []string{token.mac}, Hostname: "web2", Rack: "r2"},
			api.ExpectedRow{Serial: claims.serial, Hostname: "web3", Rack: "r3"})

		must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", []api.Sighting{{MAC: boots.mac, Arch: 7, At: startTime}}))
		if x := expectedByHostname(t, s, "web1"); x.ServerUUID != "" || !strings.Contains(x.Note, boots.mac+" requested a network boot and is enrolling") {
			t.Errorf("after its NIC was seen: %+v", x)
		}
		announceAndSurvey(t, s, boots, startTime)
		if st := stateOf(t, s, boots.uuid); st != api.AwaitingSetup {
			t.Errorf("the import approved the machine: %s", st)
		}
		g := must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, boots.uuid))
		if g.Expected == nil || g.Expected.Hostname != "web1" || g.Expected.Pool != api.Btrfs || g.Expected.Layout != "mirror" {
			t.Errorf("setup inputs: %+v", g.Expected)
		}
		if x := expectedByHostname(t, s, "web1"); x.ServerUUID != boots.uuid || x.State != api.AwaitingSetup || x.MatchedAt == nil || x.Note != "" {
			t.Errorf("after the match: %+v", x)
		}
		completeSetup(t, s, boots, startTime)

		tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, token.enrollRequest(tok, secret, 1)))
		reply := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, claims.registerRequest()))
		if reply.State != api.Pending {
			t.Errorf("the import approved the machine: %+v", reply)
		}
		must[api.Registration](t)(s.Registration.ApproveCode(ctx, startTime, ada, reply.ClaimCode))

		for b, rack := range map[testMachine]string{boots: "r1", token: "r2", claims: "r3"} {
			if n := currentNode(t, s, b.uuid); n.Labels["rack"] != rack {
				t.Errorf("node of %s: labels %v, want rack=%s", b.serial, n.Labels, rack)
			}
		}
		checkStore(t, s)

		// Deleting the machine unbinds the row, and a new node gets the labels again.
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, claims.uuid, lifecycle.Disable))
		if err := s.At(startTime, ada).DeleteRegistration(ctx, claims.uuid); err != nil {
			t.Fatal(err)
		}
		if x := expectedByHostname(t, s, "web3"); x.ServerUUID != "" || x.MatchedAt != nil {
			t.Errorf("still matched after deletion: %+v", x)
		}
		old := currentNode(t, s, claims.uuid).ID
		reply = must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, claims.registerRequest()))
		must[api.Registration](t)(s.Registration.ApproveCode(ctx, startTime, ada, reply.ClaimCode))
		if n := currentNode(t, s, claims.uuid); n.ID == old || n.Labels["rack"] != "r3" {
			t.Errorf("after enrolling again: %+v, was %s", n, old)
		}
		checkStore(t, s)
	})
}

// An import is atomic and idempotent.
func TestImportAllOrNothing(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		rows := []api.ExpectedRow{{Serial: "A1", Hostname: "h1", Rack: "r1"}, {Serial: "A2", MACs: []string{"52:54:00:aa:00:02"}, Hostname: "h2"}}
		db := rawDB(t, s)
		empty := dumpDB(t, db)
		tried := must[api.ImportedMachines](t)(s.At(startTime, ada).ImportMachines(ctx, api.MachineImport{Rows: rows, DryRun: true}))
		if len(tried.Lines) != 2 || tried.Lines[1].Outcome != api.ImportAdds || dumpDB(t, db) != empty {
			t.Fatalf("a dry run: %+v", tried)
		}
		mustImport(t, s, rows...)
		before := dumpDB(t, db)
		again := mustImport(t, s, rows...)
		if again.Lines[0].Outcome != api.ImportSame || dumpDB(t, db) != before {
			t.Errorf("repeated import: %+v", again)
		}
		bad := append([]api.ExpectedRow{{Serial: "A3", Hostname: "h3"}}, api.ExpectedRow{Line: 9, Serial: "A1", Hostname: "h2"})
		if tried := must[api.ImportedMachines](t)(s.At(startTime, ada).ImportMachines(ctx, api.MachineImport{Rows: bad, DryRun: true})); tried.Refused() != 1 {
			t.Errorf("a dry run of a bad table: %+v", tried)
		}
		_, err := s.At(startTime, ada).ImportMachines(ctx, api.MachineImport{Rows: bad})
		if p, ok := err.(*api.Problem); !ok || p.Code != api.CodeInvalid || len(p.Errors) != 1 || p.Errors[0].Field != "line 9, hostname" || dumpDB(t, db) != before {
			t.Errorf("a bad table: %v", err)
		}
		// The error list is truncated for a table that is wrong throughout.
		all := make([]api.ExpectedRow, api.MaxImportRows)
		for i := range all {
			all[i] = api.ExpectedRow{Serial: "A8", Hostname: "h8"}
		}
		_, err = s.At(startTime, ada).ImportMachines(ctx, api.MachineImport{Rows: all})
		if p, ok := err.(*api.Problem); !ok || p.Code != api.CodeInvalid || len(p.Errors) != registration.MaxImportErrors+1 || !strings.Contains(p.Errors[registration.MaxImportErrors].Message, "19896 faults more") {
			t.Errorf("a table that is wrong throughout: %.500v", err)
		}
		// Two rows swap a NIC and their hostnames.
		traded := mustImport(t, s, api.ExpectedRow{Serial: "A1", MACs: []string{"52:54:00:aa:00:01"}, Hostname: "h2"}, api.ExpectedRow{Serial: "A2", Hostname: "h1"})
		if x := expectedByHostname(t, s, "h1"); traded.Lines[0].Outcome != api.ImportChanges || x.Serial != "A2" || len(x.MACs) != 0 {
			t.Errorf("after the swap: %+v, %+v", traded, x)
		}
		if err := s.At(startTime, ada).RemoveExpected(ctx, expectedByHostname(t, s, "h1").ID); err != nil {
			t.Fatal(err)
		}
		mustImport(t, s, api.ExpectedRow{Serial: "A9", Hostname: "h1"}) // the hostname is free again
		checkStore(t, s)
	})
}

// An import matches machines that are already registered. A hostname that a node has or
// a row reserves cannot be reused.
func TestImportOfKnownMachines(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		in, waits, other, old := machineNo(1), machineNo(2), machineNo(3), machineNo(4)
		setUpNode(t, s, in, startTime)
		setUpNode(t, s, old, startTime)
		announceAndSurvey(t, s, waits, startTime)
		m := mustImport(t, s, api.ExpectedRow{Serial: in.serial, Hostname: "node-" + in.serial, Rack: "r7"}, api.ExpectedRow{MACs: []string{waits.mac}, Hostname: "web2"})
		if m.Lines[0].ServerUUID != in.uuid || m.Lines[1].ServerUUID != waits.uuid || currentNode(t, s, in.uuid).Labels["rack"] != "r7" {
			t.Errorf("already registered machines: %+v", m)
		}
		// A new import updates a matched node's labels, except those that an operator
		// set.
		must[api.Node](t)(s.At(startTime, ada).LabelNode(ctx, currentNode(t, s, in.uuid).ID, api.LabelChange{Set: map[string]string{"mine": "1"}}))
		mustImport(t, s, api.ExpectedRow{Serial: in.serial, Hostname: "node-" + in.serial, Labels: map[string]string{"role": "db"}})
		if l := currentNode(t, s, in.uuid).Labels; len(l) != 2 || l["role"] != "db" || l["mine"] != "1" {
			t.Errorf("labels: %v", l)
		}
		must[api.Node](t)(s.At(startTime, ada).LabelNode(ctx, currentNode(t, s, in.uuid).ID, api.LabelChange{Set: map[string]string{"role": "web"}}))
		must[api.Node](t)(s.At(startTime, ada).LabelNode(ctx, currentNode(t, s, old.uuid).ID, api.LabelChange{Set: map[string]string{"rack": "r2"}}))
		mustImport(t, s, api.ExpectedRow{Serial: in.serial, Hostname: "node-" + in.serial, Rack: "r8", Labels: map[string]string{"role": "cache"}},
			api.ExpectedRow{Serial: old.serial, Rack: "r5", Labels: map[string]string{"role": "db"}})
		if l := currentNode(t, s, in.uuid).Labels; l["role"] != "web" || l["rack"] != "r8" {
			t.Errorf("label changed by an operator: %v", l)
		}
		if l := currentNode(t, s, old.uuid).Labels; l["role"] != "db" || l["rack"] != "r2" {
			t.Errorf("label set by an operator before the first import: %v", l)
		}
		refused := func(name, field, reason string, row api.ExpectedRow) {
			t.Helper()
			_, err := s.At(startTime, ada).ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{row}})
			if p, ok := err.(*api.Problem); !ok || len(p.Errors) != 1 || p.Errors[0].Field != "line 1, "+field || !strings.Contains(p.Errors[0].Message, reason) {
				t.Errorf("%s: %v", name, err)
			}
		}
		refused("a node's hostname", "hostname", "node "+currentNode(t, s, old.uuid).ID+" has the hostname", api.ExpectedRow{Serial: "X1", Hostname: "Node-" + old.serial})
		refused("new hostname for a matched machine", "hostname", "only labels can be changed", api.ExpectedRow{MACs: []string{waits.mac}, Hostname: "web9"})
		refused("partial match with a known machine", "serial", "is already known, and serial number "+other.serial+" was imported with MAC address", func() api.ExpectedRow {
			announceAndSurvey(t, s, other, startTime)
			return api.ExpectedRow{Serial: other.serial, MACs: []string{"52:54:00:ee:00:01"}}
		}())

		a := newApproval(t, s, other, startTime)
		a.Plan.Hostname = "WEB2"
		if _, err := s.Registration.SaveApproval(ctx, startTime, ada, other.uuid, a); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "reserved") {
			t.Errorf("another machine takes a reserved hostname: %v", err)
		}
		if err := s.Registration.CheckHostnameAvailable(ctx, "web2", waits.uuid); err != nil {
			t.Errorf("its own hostname: %v", err)
		}
		checkStore(t, s)
	})
}

// A partial match with imported rows is an anomaly, and the operator's resolution
// persists.
func TestImportPartialMatch(t *testing.T) {
	for _, e := range []api.Event{lifecycle.Accept, lifecycle.Separate, lifecycle.Forget} {
		t.Run(string(e), func(t *testing.T) {
			forEachEngine(t, func(t *testing.T, s *Fleet) {
				ctx := t.Context()
				setUpSite(t, s)
				b := machineNo(1)
				mustImport(t, s, api.ExpectedRow{Serial: b.serial, MACs: []string{"52:54:00:aa:00:01"}, Hostname: "web1", Rack: "r1"},
					api.ExpectedRow{Serial: "OTHER7", MACs: []string{b.mac}, Hostname: "web2", Rack: "r2"})
				announceAndSurvey(t, s, b, startTime)
				ms := must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{}))
				if len(ms) != 1 || ms[0].Case != "import_differs" || ms[0].ServerUUID != b.uuid || len(ms[0].Actions) != 3 {
					t.Fatalf("no anomaly: %+v", ms)
				}
				for _, name := range []string{"web1", "web2"} {
					if x := expectedByHostname(t, s, name); x.ServerUUID != "" || !strings.Contains(x.Note, "muster machine show "+ms[0].ID) {
						t.Errorf("%s: %+v", name, x)
					}
				}
				if g := must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.uuid)); g.Expected != nil || len(g.Warnings) != 1 || !strings.Contains(g.Warnings[0], "differs from its imported row") {
					t.Errorf("setup inputs: %+v", g)
				}
				must[api.Machine](t)(s.At(startTime, ada).TransitionMachine(ctx, ms[0].ID, e))
				moved := b.announcement("s2") // it boots again
				must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, moved))
				m := must[api.Machine](t)(s.Registration.Machine(ctx, ms[0].ID))
				x1, x2 := expectedByHostname(t, s, "web1"), expectedByHostname(t, s, "web2")
				switch e {
				case lifecycle.Accept: // the serial number selects web1
					if m.Case != "" || x1.ServerUUID != b.uuid || x2.ServerUUID != "" || x2.Note != "" && !strings.Contains(x2.Note, "requested a network boot") {
						t.Errorf("accepted: %+v, %+v, %+v", m, x1, x2)
					}
				case lifecycle.Separate, lifecycle.Forget:
					if m.Case != "" || x1.ServerUUID != "" || x2.ServerUUID != "" {
						t.Errorf("%s: %+v, %+v, %+v", e, m, x1, x2)
					}
				}
				checkStore(t, s)
			})
		})
	}
}

// For planning, a node that was enrolled without a setup has the capacity of its root
// file system.
func TestCapacityOfNodeWithoutSetup(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), machineNo(1)
		setUpSite(t, s)
		tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		q := b.enrollRequest(tok, secret, 1)
		q.Sysinfo = []byte(strings.Replace(string(b.sysinfo()), `{"UUID"`, `{"Muster":{"root_mib":20480},"UUID"`, 1))
		must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, q))
		state := must[planning.FleetState](t)(s.Planning.NewFleetReader().ReadAll(ctx, startTime))
		if len(state.Nodes) != 1 || state.Nodes[0].Capacity == nil || state.Nodes[0].Capacity.PoolMiB != 20480 {
			t.Errorf("%+v", state.Nodes)
		}
	})
}

// The setup inputs warn about firmware that may be below its minimum.
func TestSetupInputsWarnOfFirmware(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		announceAndSurvey(t, s, b, startTime)
		disks := b.disks()
		disks[0].Model = "Disk 9"
		if err := s.Registration.RecordSurvey(ctx, startTime, booterCaller, b.uuid, api.Survey{Session: "s1", Disks: disks}); err != nil {
			t.Fatal(err)
		}
		must[api.FirmwareMinimum](t)(s.At(startTime, ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Part: "Disk 9", Version: "1.1"}))
		g := must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.uuid))
		if len(g.Warnings) != 1 || !strings.Contains(g.Warnings[0], "is unknown; 1.1 is the minimum") {
			t.Errorf("%q", g.Warnings)
		}
	})
}
