package machines_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

// An imported machine is matched by every enrollment method, is not approved by the
// match, and has its labels as soon as its node exists.
func TestImportedMachineIsMatched(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		boots, token, claims := MachineNo(1), MachineNo(2), MachineNo(3)
		MustImport(t, s,
			api.ExpectedRow{Serial: strings.ToLower(boots.Serial), MACs: []string{"52-54-00-00-00-01"}, Hostname: "web1", Pool: api.Btrfs, Layout: "mirror", Rack: "r1", Labels: map[string]string{"role": "web"}},
			api.ExpectedRow{MACs: []string{token.MAC}, Hostname: "web2", Rack: "r2"},
			api.ExpectedRow{Serial: claims.Serial, Hostname: "web3", Rack: "r3"})

		Must[[]api.BootRecord](t)(s.At(StartTime, BooterCaller).ReportSightings(ctx, "b1", []api.Sighting{{MAC: boots.MAC, Arch: 7, At: StartTime}}))
		if x := ExpectedByHostname(t, s, "web1"); x.ServerUUID != "" || !strings.Contains(x.Note, boots.MAC+" requested a network boot and is enrolling") {
			t.Errorf("after its NIC was seen: %+v", x)
		}
		AnnounceAndSurvey(t, s, boots, StartTime)
		if st := StateOf(t, s, boots.UUID); st != api.AwaitingSetup {
			t.Errorf("the import approved the machine: %s", st)
		}
		g := Must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, boots.UUID))
		if g.Expected == nil || g.Expected.Hostname != "web1" || g.Expected.Pool != api.Btrfs || g.Expected.Layout != "mirror" {
			t.Errorf("setup inputs: %+v", g.Expected)
		}
		if x := ExpectedByHostname(t, s, "web1"); x.ServerUUID != boots.UUID || x.State != api.AwaitingSetup || x.MatchedAt == nil || x.Note != "" {
			t.Errorf("after the match: %+v", x)
		}
		CompleteSetup(t, s, boots, StartTime)

		tok, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime, Anonymous, token.EnrollRequest(tok, secret, 1)))
		reply := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, claims.RegisterRequest()))
		if reply.State != api.Pending {
			t.Errorf("the import approved the machine: %+v", reply)
		}
		Must[api.Registration](t)(s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode}))

		for b, rack := range map[Machine]string{boots: "r1", token: "r2", claims: "r3"} {
			if n := CurrentNode(t, s, b.UUID); n.Labels["rack"] != rack {
				t.Errorf("node of %s: labels %v, want rack=%s", b.Serial, n.Labels, rack)
			}
		}
		CheckStore(t, s)

		// Deleting the machine unbinds the row, and a new node gets the labels again.
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, claims.UUID, lifecycle.Disable))
		if err := s.At(StartTime, Ada).DeleteRegistration(ctx, claims.UUID, claims.UUID); err != nil {
			t.Fatal(err)
		}
		if x := ExpectedByHostname(t, s, "web3"); x.ServerUUID != "" || x.MatchedAt != nil {
			t.Errorf("still matched after deletion: %+v", x)
		}
		old := CurrentNode(t, s, claims.UUID).ID
		reply = Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, claims.RegisterRequest()))
		Must[api.Registration](t)(s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode}))
		if n := CurrentNode(t, s, claims.UUID); n.ID == old || n.Labels["rack"] != "r3" {
			t.Errorf("after enrolling again: %+v, was %s", n, old)
		}
		CheckStore(t, s)
	})
}

// An import is atomic and idempotent.
func TestImportAllOrNothing(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		rows := []api.ExpectedRow{{Serial: "A1", Hostname: "h1", Rack: "r1"}, {Serial: "A2", MACs: []string{"52:54:00:aa:00:02"}, Hostname: "h2"}}
		db := RawDB(t, s)
		empty := DumpDB(t, db)
		tried := Must[api.ImportedMachines](t)(s.At(StartTime, Ada).ImportMachines(ctx, api.MachineImport{Rows: rows, DryRun: true}))
		if len(tried.Lines) != 2 || tried.Lines[1].Outcome != api.ImportAdds || DumpDB(t, db) != empty {
			t.Fatalf("a dry run: %+v", tried)
		}
		MustImport(t, s, rows...)
		before := DumpDB(t, db)
		again := MustImport(t, s, rows...)
		if again.Lines[0].Outcome != api.ImportSame || DumpDB(t, db) != before {
			t.Errorf("repeated import: %+v", again)
		}
		bad := append([]api.ExpectedRow{{Serial: "A3", Hostname: "h3"}}, api.ExpectedRow{Line: 9, Serial: "A1", Hostname: "h2"})
		if tried := Must[api.ImportedMachines](t)(s.At(StartTime, Ada).ImportMachines(ctx, api.MachineImport{Rows: bad, DryRun: true})); tried.Refused() != 1 {
			t.Errorf("a dry run of a bad table: %+v", tried)
		}
		_, err := s.At(StartTime, Ada).ImportMachines(ctx, api.MachineImport{Rows: bad})
		if p, ok := err.(*api.Problem); !ok || p.Code != api.CodeInvalid || len(p.Errors) != 1 || p.Errors[0].Field != "line 9, hostname" || DumpDB(t, db) != before {
			t.Errorf("a bad table: %v", err)
		}
		// The error list is truncated for a table that is wrong throughout.
		all := make([]api.ExpectedRow, api.MaxImportRows)
		for i := range all {
			all[i] = api.ExpectedRow{Serial: "A8", Hostname: "h8"}
		}
		_, err = s.At(StartTime, Ada).ImportMachines(ctx, api.MachineImport{Rows: all})
		if p, ok := err.(*api.Problem); !ok || p.Code != api.CodeInvalid || len(p.Errors) != registration.MaxImportErrors+1 || !strings.Contains(p.Errors[registration.MaxImportErrors].Message, "19896 faults more") {
			t.Errorf("a table that is wrong throughout: %.500v", err)
		}
		// Two rows swap a NIC and their hostnames.
		traded := MustImport(t, s, api.ExpectedRow{Serial: "A1", MACs: []string{"52:54:00:aa:00:01"}, Hostname: "h2"}, api.ExpectedRow{Serial: "A2", Hostname: "h1"})
		if x := ExpectedByHostname(t, s, "h1"); traded.Lines[0].Outcome != api.ImportChanges || x.Serial != "A2" || len(x.MACs) != 0 {
			t.Errorf("after the swap: %+v, %+v", traded, x)
		}
		if err := s.At(StartTime, Ada).RemoveExpected(ctx, ExpectedByHostname(t, s, "h1").ID); err != nil {
			t.Fatal(err)
		}
		MustImport(t, s, api.ExpectedRow{Serial: "A9", Hostname: "h1"}) // the hostname is free again
		CheckStore(t, s)
	})
}

// An import matches machines that are already registered. A hostname that a node has or
// a row reserves cannot be reused.
func TestImportOfKnownMachines(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		in, waits, other, old := MachineNo(1), MachineNo(2), MachineNo(3), MachineNo(4)
		SetUpNode(t, s, in, StartTime)
		SetUpNode(t, s, old, StartTime)
		AnnounceAndSurvey(t, s, waits, StartTime)
		m := MustImport(t, s, api.ExpectedRow{Serial: in.Serial, Hostname: "node-" + in.Serial, Rack: "r7"}, api.ExpectedRow{MACs: []string{waits.MAC}, Hostname: "web2"})
		if m.Lines[0].ServerUUID != in.UUID || m.Lines[1].ServerUUID != waits.UUID || CurrentNode(t, s, in.UUID).Labels["rack"] != "r7" {
			t.Errorf("already registered machines: %+v", m)
		}
		// A new import updates a matched node's labels, except those that an operator
		// set.
		Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{CurrentNode(t, s, in.UUID).ID}, Labels: api.LabelChange{Set: map[string]string{"mine": "1"}},
		}))
		MustImport(t, s, api.ExpectedRow{Serial: in.Serial, Hostname: "node-" + in.Serial, Labels: map[string]string{"role": "db"}})
		if l := CurrentNode(t, s, in.UUID).Labels; len(l) != 2 || l["role"] != "db" || l["mine"] != "1" {
			t.Errorf("labels: %v", l)
		}
		Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{CurrentNode(t, s, in.UUID).ID}, Labels: api.LabelChange{Set: map[string]string{"role": "web"}},
		}))
		Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{CurrentNode(t, s, old.UUID).ID}, Labels: api.LabelChange{Set: map[string]string{"rack": "r2"}},
		}))
		MustImport(t, s, api.ExpectedRow{Serial: in.Serial, Hostname: "node-" + in.Serial, Rack: "r8", Labels: map[string]string{"role": "cache"}},
			api.ExpectedRow{Serial: old.Serial, Rack: "r5", Labels: map[string]string{"role": "db"}})
		if l := CurrentNode(t, s, in.UUID).Labels; l["role"] != "web" || l["rack"] != "r8" {
			t.Errorf("label changed by an operator: %v", l)
		}
		if l := CurrentNode(t, s, old.UUID).Labels; l["role"] != "db" || l["rack"] != "r2" {
			t.Errorf("label set by an operator before the first import: %v", l)
		}
		refused := func(name, field, reason string, row api.ExpectedRow) {
			t.Helper()
			_, err := s.At(StartTime, Ada).ImportMachines(ctx, api.MachineImport{Rows: []api.ExpectedRow{row}})
			if p, ok := err.(*api.Problem); !ok || len(p.Errors) != 1 || p.Errors[0].Field != "line 1, "+field || !strings.Contains(p.Errors[0].Message, reason) {
				t.Errorf("%s: %v", name, err)
			}
		}
		refused("a node's hostname", "hostname", "node "+CurrentNode(t, s, old.UUID).ID+" has the hostname", api.ExpectedRow{Serial: "X1", Hostname: "Node-" + old.Serial})
		refused("new hostname for a matched machine", "hostname", "only labels can be changed", api.ExpectedRow{MACs: []string{waits.MAC}, Hostname: "web9"})
		refused("partial match with a known machine", "serial", "is already known, and serial number "+other.Serial+" was imported with MAC address", func() api.ExpectedRow {
			AnnounceAndSurvey(t, s, other, StartTime)
			return api.ExpectedRow{Serial: other.Serial, MACs: []string{"52:54:00:ee:00:01"}}
		}())

		a := BuildApproval(t.Context(), s, other, StartTime)
		a.Plan.Hostname = "WEB2"
		if _, err := s.Registration.SaveApproval(ctx, StartTime, Ada, other.UUID, a); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "reserved") {
			t.Errorf("another machine takes a reserved hostname: %v", err)
		}
		if err := s.Registration.CheckHostnameAvailable(ctx, "web2", waits.UUID); err != nil {
			t.Errorf("its own hostname: %v", err)
		}
		CheckStore(t, s)
	})
}

// A partial match with imported rows is an anomaly, and the operator's resolution
// persists.
func TestImportPartialMatch(t *testing.T) {
	for _, e := range []api.Event{lifecycle.Accept, lifecycle.Separate, lifecycle.Forget} {
		t.Run(string(e), func(t *testing.T) {
			ForEachEngine(t, func(t *testing.T, s *Fixture) {
				ctx := t.Context()
				SetUpSite(t, s)
				b := MachineNo(1)
				MustImport(t, s, api.ExpectedRow{Serial: b.Serial, MACs: []string{"52:54:00:aa:00:01"}, Hostname: "web1", Rack: "r1"},
					api.ExpectedRow{Serial: "OTHER7", MACs: []string{b.MAC}, Hostname: "web2", Rack: "r2"})
				AnnounceAndSurvey(t, s, b, StartTime)
				ms := Must[[]api.Machine](t)(api.All(ctx, s.Registration.Machines, api.MachineFilter{}))
				if len(ms) != 1 || ms[0].Case != "import_differs" || ms[0].ServerUUID != b.UUID || len(ms[0].Actions) != 3 {
					t.Fatalf("no anomaly: %+v", ms)
				}
				for _, name := range []string{"web1", "web2"} {
					if x := ExpectedByHostname(t, s, name); x.ServerUUID != "" || !strings.Contains(x.Note, "muster machine show "+ms[0].ID) {
						t.Errorf("%s: %+v", name, x)
					}
				}
				if g := Must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.UUID)); g.Expected != nil || len(g.Warnings) != 1 || !strings.Contains(g.Warnings[0], "differs from its imported row") {
					t.Errorf("setup inputs: %+v", g)
				}
				Must[api.Machine](t)(s.At(StartTime, Ada).TransitionMachine(ctx, ms[0].ID, e))
				moved := b.Announcement("s2") // it boots again
				Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, moved))
				m := Must[api.Machine](t)(s.Registration.Machine(ctx, ms[0].ID))
				x1, x2 := ExpectedByHostname(t, s, "web1"), ExpectedByHostname(t, s, "web2")
				switch e {
				case lifecycle.Accept: // the serial number selects web1
					if m.Case != "" || x1.ServerUUID != b.UUID || x2.ServerUUID != "" || x2.Note != "" && !strings.Contains(x2.Note, "requested a network boot") {
						t.Errorf("accepted: %+v, %+v, %+v", m, x1, x2)
					}
				case lifecycle.Separate, lifecycle.Forget:
					if m.Case != "" || x1.ServerUUID != "" || x2.ServerUUID != "" {
						t.Errorf("%s: %+v, %+v, %+v", e, m, x1, x2)
					}
				}
				CheckStore(t, s)
			})
		})
	}
}

// For planning, a node that was enrolled without a setup has the capacity of its root
// file system.
func TestCapacityOfNodeWithoutSetup(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		tok, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		q := b.EnrollRequest(tok, secret, 1)
		q.Sysinfo = []byte(strings.Replace(string(b.Sysinfo()), `{"UUID"`, `{"Muster":{"root_mib":20480},"UUID"`, 1))
		Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime, Anonymous, q))
		state := Must[planning.FleetState](t)(s.Planning.NewFleetReader().ReadAll(ctx, StartTime))
		if len(state.Nodes) != 1 || state.Nodes[0].Capacity == nil || state.Nodes[0].Capacity.PoolMiB != 20480 {
			t.Errorf("%+v", state.Nodes)
		}
	})
}

// The setup inputs warn about firmware that may be below its minimum.
func TestSetupInputsWarnOfFirmware(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		AnnounceAndSurvey(t, s, b, StartTime)
		disks := b.Disks()
		disks[0].Model = "Disk 9"
		if err := s.Registration.RecordSurvey(ctx, StartTime, BooterCaller, b.UUID, api.Survey{Session: "s1", Disks: disks}); err != nil {
			t.Fatal(err)
		}
		Must[api.FirmwareMinimum](t)(s.At(StartTime, Ada).SetFirmwareMinimum(ctx, api.FirmwareMinimum{Part: "Disk 9", Version: "1.1"}))
		g := Must[registration.SetupInputs](t)(s.Registration.SetupInputs(ctx, b.UUID))
		if len(g.Warnings) != 1 || !strings.Contains(g.Warnings[0], "is unknown; 1.1 is the minimum") {
			t.Errorf("%q", g.Warnings)
		}
	})
}
