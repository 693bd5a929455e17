package explain

import (
	"encoding/hex"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

// A machine that loaded its image but is not registered was rejected by strict mode or
// is held in a conflict.
func TestLoadedButNotRegistered(t *testing.T) {
	loaded := step(500, "HTTP", "initrd", "file", "done")
	loaded.Mode = "enroll"
	twin := api.Machine{ID: "m1", State: api.MachineConflict, Incumbent: "4c4c4544-0043-5810-8032-b8c04f503533", Reason: "another serial number",
		Actions: []string{"separate", "forget"}, FirstSeen: noon.Add(-7 * time.Minute), LastSeen: noon.Add(-5 * time.Second)}
	old := twin
	old.LastSeen = noon.Add(-time.Hour)
	for name, c := range map[string]struct {
		strict, open bool
		waiting      []api.Machine
		verdict      api.ExplainVerdict
		cause        string
		command      string
	}{
		"auto-enroll":                    {false, false, nil, api.BootStuck, "no_announce", ""},
		"strict":                         {true, false, nil, api.BootStuck, "not_admitted", "muster auth window open enrollment --for 30m --limit 1"},
		"strict, a window is open":       {true, true, nil, api.BootStuck, "no_announce", ""},
		"in conflict":                    {true, false, []api.Machine{twin}, api.BootWaiting, "in_conflict", "muster machine identity separate m1"},
		"booting again after a conflict": {false, false, []api.Machine{old}, api.BootStuck, "no_announce", ""},
	} {
		p := api.DefaultBootPolicy()
		p.AutoEnroll = !c.strict
		x := Boot(Evidence{Now: noon, Record: api.BootRecord{MAC: "52:54:00:77:00:01", State: api.Enrolling}, Policy: p, Waiting: c.waiting, Window: api.Window{Open: c.open},
			Traces: []api.BootTrace{{Booter: "b1", Steps: []api.BootStep{loaded}}}, Image: func(string) *api.Image { return nil }})
		if x.Verdict != c.verdict || x.Cause != c.cause {
			t.Errorf("%s: %s %s, want %s %s: %s", name, x.Verdict, x.Cause, c.verdict, c.cause, x.Summary)
		}
		if c.command != "" && !slices.ContainsFunc(x.Advice, func(a api.BootAdvice) bool { return a.Command == c.command }) {
			t.Errorf("%s: advice lacks %q: %+v", name, c.command, x.Advice)
		}
		if len(c.waiting) > 0 && c.cause == "in_conflict" && !strings.Contains(x.Summary, twin.Incumbent) {
			t.Errorf("%s: %s", name, x.Summary)
		}
	}
}

// A tombstone takes precedence over other causes. It is found by registration, by boot
// record, or by the firmware's UUID.
func TestTombstone(t *testing.T) {
	const uuid = "4c4c4544-0043-5810-8032-b8c04f503533"
	x := &api.Expunged{At: noon.Add(-3 * time.Hour), By: "operator:admin", Reason: "stolen from rack 4"}
	asked := step(5, "DHCP", "DISCOVER", "", "")
	asked.Serve, asked.Reason, asked.Packet = false, "decommissioned", discover(t, uuid)
	waits := api.Registration{ServerUUID: uuid, State: api.Disabled}
	for name, c := range map[string]struct {
		record  api.BootRecord
		machine *api.Registration
		steps   []api.BootStep
		verdict api.ExplainVerdict
		cause   string
		command string
	}{
		"registered":                  {api.BootRecord{State: api.BootDecommissioned, ServerUUID: uuid}, &waits, []api.BootStep{asked}, api.BootSilent, "is_expunged", "muster boot enable 52:54:00:77:00:01"},
		"forgotten":                   {api.BootRecord{State: api.BootDecommissioned, ServerUUID: uuid}, nil, []api.BootStep{asked}, api.BootSilent, "is_expunged", "muster machine readmit " + uuid},
		"forgotten, with another NIC": {api.BootRecord{State: api.Enrolling}, nil, []api.BootStep{asked}, api.BootSilent, "is_expunged", "muster machine readmit " + uuid},
		"never seen":                  {api.BootRecord{State: api.BootDecommissioned, ServerUUID: uuid}, nil, nil, api.BootNeverSeen, "is_expunged", "muster machine readmit " + uuid},
		"rescued":                     {api.BootRecord{State: api.BootDecommissioned, Mode: api.RescueMode, ServerUUID: uuid}, nil, []api.BootStep{step(2, "HTTP", "kernel", "file", "")}, api.BootUnderway, "", ""},
		"another machine's NIC":       {api.BootRecord{State: api.BootDecommissioned, ServerUUID: "9f1f7a30-62a1-4f4e-9a55-8d2f6a0c1b77"}, nil, []api.BootStep{asked}, api.BootSilent, "decommissioned", ""},
	} {
		c.record.MAC = "52:54:00:77:00:01"
		got := Boot(Evidence{Now: noon, Record: c.record, Machine: c.machine, Policy: api.DefaultBootPolicy(), Traces: []api.BootTrace{{Booter: "b1", Steps: c.steps}},
			Image: func(string) *api.Image { return nil }, Tombstone: func(of string) *api.Expunged {
				if of == uuid {
					return x
				}
				return nil
			}})
		if got.Verdict != c.verdict || got.Cause != c.cause {
			t.Errorf("%s: %s %s, want %s %s: %s", name, got.Verdict, got.Cause, c.verdict, c.cause, got.Summary)
		}
		if c.command != "" && (!slices.ContainsFunc(got.Advice, func(a api.BootAdvice) bool { return a.Command == c.command }) || !strings.Contains(got.Summary, "3 h ago by operator:admin (stolen from rack 4)")) {
			t.Errorf("%s: %s %+v", name, got.Summary, got.Advice)
		}
	}
}

func TestRemovedNode(t *testing.T) {
	machine := &api.Registration{ServerUUID: "4c4c4544-0043-5810-8032-b8c04f503533", State: api.Disabled, Hostname: "web1", Serial: "8CX2P53"}
	for name, c := range map[string]struct {
		record        api.BootRecord
		removed, want bool
	}{
		"removed":                {api.BootRecord{State: api.BootDecommissioned}, true, true},
		"only its record is off": {api.BootRecord{State: api.BootDecommissioned}, false, false},
		"its record was kept":    {api.BootRecord{State: api.Enrolled}, true, false},
		"rescued":                {api.BootRecord{State: api.BootDecommissioned, Mode: api.RescueMode}, true, false},
		"being erased":           {api.BootRecord{State: api.BootDecommissioned, Erase: true}, true, false},
	} {
		c.record.MAC = "52:54:00:77:00:01"
		x := Boot(Evidence{Now: noon, Record: c.record, Machine: machine, Removed: c.removed, Policy: api.DefaultBootPolicy(),
			Traces: []api.BootTrace{{Booter: "b1", Steps: []api.BootStep{step(2, "HTTP", "kernel", "file", "")}}},
			Image:  func(string) *api.Image { return nil }})
		if strings.Contains(x.Summary, "Node web1 was removed") != c.want ||
			c.want && x.Advice[0].Command != "muster machine factory-reset 8CX2P53" {
			t.Errorf("%s: %s %+v", name, x.Summary, x.Advice)
		}
	}
}

func discover(t *testing.T, uuid string) []byte {
	t.Helper()
	p := &dhcp.Packet{Op: dhcp.BootRequest, XID: 7}
	p.SetMAC(dhcp.MAC{0x52, 0x54, 0, 0x77, 0, 1})
	p.Set(dhcp.OptMessageType, []byte{byte(dhcp.Discover)})
	p.Set(dhcp.OptClassID, []byte("PXEClient:Arch:00007:UNDI:003000"))
	p.Set(dhcp.OptArch, []byte{0, 7})
	raw, err := hex.DecodeString(strings.ReplaceAll(api.SwapUUID(uuid), "-", ""))
	if err != nil {
		t.Fatal(err)
	}
	p.Set(dhcp.OptMachineID, append([]byte{0}, raw...))
	return p.Append(nil)
}

// The summary of a running machine lists its agent's outstanding commands.
func TestPendingCommands(t *testing.T) {
	target := noon.Add(-time.Minute)
	x := Boot(Evidence{Now: noon, Record: api.BootRecord{MAC: "52:54:00:77:00:01", State: api.Enrolled},
		Machine:  &api.Registration{ServerUUID: "4c4c4544-0043-5810-8032-b8c04f503533", State: api.Approved, LastSeen: noon.Add(-5 * time.Second), SurveyedAt: &target},
		Traces:   []api.BootTrace{{Booter: "b1", Steps: []api.BootStep{step(600, "DHCP", "DISCOVER", "loader", ""), step(599, "DHCP", "REQUEST", "loader", "")}}},
		Commands: []api.NodeCommand{{Kind: api.CommandRetire, RequestedAt: noon.Add(-time.Hour), RequestedBy: "operator:ada", DeliveredAt: &target}, {Kind: api.CommandRekey, RequestedAt: noon.Add(-time.Minute), RequestedBy: "operator:ada"}}})
	for _, want := range []string{"command: retire, requested 60 min ago by operator:ada, delivered", "command: rekey, requested 1 min ago by operator:ada, not delivered yet."} {
		if x.Verdict != api.BootRunning || !strings.Contains(x.Summary, want) {
			t.Errorf("%s: %s", x.Verdict, x.Summary)
		}
	}
}

func TestRestartAfterSetup(t *testing.T) {
	for want, c := range map[api.ExplainVerdict]struct {
		ago  time.Duration
		back *time.Time
	}{api.BootUnderway: {time.Second, nil}, api.BootStuck: {time.Hour, nil}, api.BootRunning: {time.Hour, &noon}} {
		at := noon.Add(-c.ago)
		x := Boot(Evidence{Now: noon, Record: api.BootRecord{MAC: "52:54:00:77:00:01", State: api.Enrolled},
			Machine: &api.Registration{Serial: "8CX2P53", State: api.Approved, EnrollmentMethod: api.EnrollByNetboot, LastSeen: at, ApprovedAt: &at, RefreshedAt: c.back},
			Traces:  []api.BootTrace{{Booter: "b1", Steps: []api.BootStep{step(4000, "DHCP", "REQUEST", "loader", "")}}}})
		if x.Verdict != want {
			t.Errorf("got %s, want %s: %s", x.Verdict, want, x.Summary)
		}
	}
}

// Changes since a machine's last boot take precedence over that boot.
func TestChangesSinceLastBoot(t *testing.T) {
	for cause, e := range map[string]Evidence{
		"is_away":        {Record: api.BootRecord{State: api.Enrolling}, Machine: &api.Registration{State: api.AwaitingSetup, LastSeen: noon, DisconnectReason: "it has not announced itself"}},
		"decommissioned": {Record: api.BootRecord{State: api.BootDecommissioned}},
	} {
		e.Now, e.Record.MAC = noon, "52:54:00:77:00:01"
		e.Traces = []api.BootTrace{{Booter: "b1", Steps: []api.BootStep{step(5, "HTTP", "initrd", "file", "done")}}}
		if x := Boot(e); x.Cause != cause || len(x.Advice) == 0 {
			t.Errorf("got %s, want %s: %s", x.Cause, cause, x.Summary)
		}
	}
}

func TestFailedRequests(t *testing.T) {
	invalid := func(via, asked string, r boot.Reason) api.BootStep {
		s, d := step(5, via, asked, "", ""), boot.Reject(dhcp.MAC{2}, nil, r, "the cause")
		s.BootVerdict = d.Verdict()
		return s
	}
	failed := func(outcome string) api.BootStep {
		s := step(60, "TFTP", "snponly.efi", "loader", outcome)
		s.Detail = "the cause"
		return s
	}
	lease := step(100, "DHCP", "DISCOVER", "loader", "")
	lease.Packet = discover(t, "4c4c4544-0043-5810-8032-b8c04f503533")
	running := &api.Registration{State: api.Approved, LastSeen: noon.Add(-90 * time.Second)}
	for _, c := range []struct {
		steps, others []api.BootStep
		machine       *api.Registration
		want, summary string
	}{
		{[]api.BootStep{lease, invalid("DHCP", "message", boot.Malformed)}, nil, nil, "silent malformed", "the cause"},
		{[]api.BootStep{invalid("DHCP", "DISCOVER", boot.NotEthernet)}, nil, nil, "silent not_ethernet", "the cause"},
		{[]api.BootStep{lease, invalid("TFTP", "grubx64.efi", boot.NoSuchFile)}, nil, nil, "refused no_such_file", "grubx64.efi"},
		{[]api.BootStep{lease, invalid("HTTP", "/", boot.NoSuchFile)}, nil, running, "running ", ""},
		{[]api.BootStep{lease, failed("client_error")}, nil, nil, "stuck transfer_client_error", "the cause"},
		{[]api.BootStep{failed("lost"), failed("lost"), failed("lost"), failed("lost")}, nil, nil, "stuck transfer_lost", "the cause"},
		{[]api.BootStep{lease, failed("aborted")}, nil, nil, "stuck loader_unasked", "asked for the size"},
		{[]api.BootStep{lease}, []api.BootStep{invalid("HTTP", "x", boot.NoSuchFile)}, nil, "stuck offer_unheard", "other addresses"},
	} {
		x := Boot(Evidence{Now: noon, Record: api.BootRecord{MAC: "52:54:00:77:00:01", State: api.Enrolling}, Machine: c.machine,
			Traces: []api.BootTrace{{Booter: "b1", Steps: c.steps, Others: c.others}}})
		if got := string(x.Verdict) + " " + x.Cause; got != c.want || !strings.Contains(x.Summary, c.summary) || c.machine == nil && len(x.Advice) == 0 {
			t.Errorf("got %s, want %s: %s %v", got, c.want, x.Summary, x.Advice)
		}
	}
}

func TestUnrequestedLoaderNamesTheFirmwaresProtocol(t *testing.T) {
	for class, want := range map[string]struct{ summary, advice string }{
		"PXEClient:Arch:00007:UNDI:003000":  {"over TFTP", "UDP port 69"},
		"HTTPClient:Arch:00016:UNDI:003000": {"over HTTP", "TCP port 80"},
	} {
		p := &dhcp.Packet{Op: dhcp.BootRequest, XID: 7}
		p.SetMAC(dhcp.MAC{0x52, 0x54, 0, 0x77, 0, 1})
		p.Set(dhcp.OptMessageType, []byte{byte(dhcp.Request)})
		p.Set(dhcp.OptClassID, []byte(class))
		lease := step(100, "DHCP", "REQUEST", "loader", "")
		lease.Packet = p.Append(nil)
		x := Boot(Evidence{Now: noon, Record: api.BootRecord{MAC: "52:54:00:77:00:01", State: api.Enrolling},
			Traces: []api.BootTrace{{Booter: "b1", Steps: []api.BootStep{lease}}}})
		if !strings.Contains(x.Summary, want.summary) || !strings.Contains(x.Advice[0].Text, want.advice) {
			t.Errorf("%s: got %q and %v, want %q and %q", class, x.Summary, x.Advice, want.summary, want.advice)
		}
	}
}
