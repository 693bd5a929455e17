package condition

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

const (
	critical = api.SeverityCritical
	warning  = api.SeverityWarning
)

// A machine stores updates as the control plane does.
type machine struct {
	State
	now time.Time
}

func newMachine() *machine { return &machine{now: time.Unix(1e9, 0)} }

// report applies r a minute later, and describes the events and the resulting list.
func (m *machine) report(r Report) string {
	m.now = m.now.Add(time.Minute)
	u := Apply(m.State, r, m.now)
	if u.Check != nil {
		m.Check = *u.Check
	}
	for _, c := range slices.Concat(u.Put, u.Drop) {
		m.Records = slices.DeleteFunc(m.Records, func(o Record) bool { return o.Key == c.Key })
	}
	m.Records = append(m.Records, u.Put...)
	text := strings.Repeat("raised ", len(u.Raised)) + strings.Repeat("cleared ", len(u.Cleared()))
	for _, c := range Current(m.Records) {
		if text += string(c.Severity) + " "; c.Acknowledged != nil {
			text += "acknowledged "
		}
	}
	return strings.TrimSpace(text)
}

func (m *machine) acknowledge() {
	for i := range m.Records {
		m.Records[i].Acknowledged = &api.Acknowledgement{By: "operator:ada", At: m.now}
	}
}

func found(f ...Finding) Report { return Report{Source: api.SourceBMC, Findings: f} }

func TestLifeOfACondition(t *testing.T) {
	state := func(s api.Severity, occurrence string) Report {
		return found(Finding{Key: "sensor/a", Severity: s, Occurrence: occurrence})
	}
	event := func(s api.Severity, occurrence string) Report {
		return found(Finding{Key: "log/a", Severity: s, Occurrence: occurrence, OneTime: true})
	}
	unchecked := func(prefix string) Report { return Report{Unchecked: map[string]string{prefix: "timeout"}} }
	memory := func(boot string, corrected, uncorrected int64) Report {
		c := api.MemoryCounter{Location: "mc0", Corrected: corrected, Uncorrected: uncorrected}
		return OfMemory(api.MemoryErrors{BootID: boot, Controllers: 1, Counters: []api.MemoryCounter{c}})
	}
	type step struct {
		acknowledge bool // before the report
		report      Report
		want        string
	}
	for name, steps := range map[string][]step{
		"a state ends by itself, and returns unacknowledged": {
			{false, state(critical, ""), "raised critical"},
			{true, state(critical, ""), "critical acknowledged"},
			{false, found(), "cleared"},
			{false, state(critical, ""), "raised critical"},
		},
		"a state gets worse": {
			{false, state(warning, "1"), "raised warning"},
			{false, state(warning, "2"), "warning"},
			{true, state(warning, "3"), "raised warning"},
			{true, state(critical, "3"), "raised critical"},
			{true, state(warning, "3"), "warning acknowledged"},
		},
		"what was not checked does not end": {
			{false, state(critical, ""), "raised critical"},
			{false, unchecked(""), "critical"},
			{false, unchecked("sensor/"), "critical"},
			{false, unchecked("log/"), "cleared"},
		},
		"an event outlasts its log entry": {
			{false, event(critical, "7"), "raised critical"},
			{false, event(warning, "8"), "critical"},
			{false, found(), "critical"},
			{true, found(), ""},
		},
		"an acknowledged event stays in the log": {
			{false, event(critical, "7"), "raised critical"},
			{true, event(critical, "7"), ""},
			{false, unchecked(""), ""},
			{false, event(critical, "7"), ""},
			{false, event(warning, "8"), "raised warning"},
		},
		"a reboot does not repair memory": {
			{false, memory("a", 0, 1), "raised critical"},
			{false, memory("b", 0, 0), "critical"},
			{true, memory("b", 0, 1), "raised critical"},
			{true, memory("b", 0, 1), ""},
			{false, memory("b", 0, 2), "raised critical"},
		},
		"corrected errors count by their order of magnitude": {
			{false, memory("a", 99, 0), ""},
			{false, memory("a", 100, 0), "raised warning"},
			{true, memory("a", 999, 0), ""},
			{false, memory("a", 1000, 0), "raised warning"},
		},
	} {
		m := newMachine()
		for i, s := range steps {
			if s.acknowledge {
				m.acknowledge()
			}
			if got := m.report(s.report); got != s.want {
				t.Errorf("%s, step %d: got %q, want %q", name, i, got, s.want)
			}
		}
	}
}

func TestRepeatedReportOnlyRenewsTimes(t *testing.T) {
	m, r := newMachine(), found(Finding{Key: "fan", Message: "fan 2 has stopped"})
	m.report(r)
	if u := Apply(m.State, r, m.now.Add(4*time.Minute)); !u.IsEmpty() {
		t.Errorf("after four minutes: %+v", u)
	}
	later := m.now.Add(time.Hour)
	u := Apply(m.State, r, later)
	if u.Check == nil || len(u.Raised) > 0 || len(u.Put) != 1 || u.Put[0].Since != m.now || u.Put[0].ObservedAt != later {
		t.Errorf("after an hour: %+v", u)
	}
	if r.Restated = true; !Apply(m.State, r, later).IsEmpty() {
		t.Error("a restated report counts as an observation")
	}
}

func TestHostileSourceIsBounded(t *testing.T) {
	m := newMachine()
	for round := range 5 {
		var r Report
		for i := range 500 {
			key := fmt.Sprint(strings.Repeat("$(reboot) ", 20), round, "/", i)
			r.Findings = append(r.Findings, Finding{Key: key, Severity: "odd", OneTime: true, Message: strings.Repeat("é\x1b\x00", 999)})
		}
		if round == 0 {
			r.Findings[499].Severity = critical
		}
		m.report(r)
	}
	all := Current(m.Records)
	if len(all) != 2*MaxPerSource || all[0].Severity != critical || all[1].Severity != warning {
		t.Errorf("%d conditions, beginning with %+v", len(all), all[:2])
	}
	for _, c := range all {
		if len(c.Key) > maxKey || strings.ContainsAny(c.Key, "$( ") || len(c.Message) > maxText || !api.Printable(c.Message) {
			t.Fatalf("%+v", c)
		}
	}
	if want := "436 further conditions did not fit in the list"; m.Check.Unchecked != want {
		t.Errorf("unchecked: %q, want %q", m.Check.Unchecked, want)
	}
}

func TestMissingAndOldChecksAreUnchecked(t *testing.T) {
	now := time.Unix(1e9, 0)
	stored := []api.ConditionCheck{
		{Source: api.SourceDisk, CheckedAt: now.Add(-CheckTTL + time.Second)},
		{Source: api.SourceBMC, CheckedAt: now.Add(-CheckTTL)},
		{Source: api.SourceBurnIn, CheckedAt: now.AddDate(-1, 0, 0)},
	}
	var unchecked []api.ConditionSource
	for _, c := range Checks(stored, now) {
		if c.Unchecked != "" {
			unchecked = append(unchecked, c.Source)
		}
	}
	if got := api.JoinList(unchecked); got != "memory, bmc, comparison" {
		t.Errorf("unchecked: %s", got)
	}
	if r := OfMemory(api.MemoryErrors{RetiredKiB: 4}); len(r.Unchecked) != 1 || len(r.Findings) != 1 {
		t.Errorf("without EDAC: %+v", r)
	}
}

func TestOfStorage(t *testing.T) {
	disk := func(member bool, c api.DiskCondition, missing *time.Time) Storage {
		d := api.NodeDisk{Disk: api.Disk{Serial: "S4EVNX0R"}, Member: member, Health: api.DiskHealth{Condition: c}, MissingSince: missing}
		return Storage{Adopted: []api.NodeDisk{d}}
	}
	unused := func(c api.DiskCondition) Storage {
		return Storage{Unused: []UnusedDisk{{Identity: "wwn 1", Health: api.DiskHealth{Condition: c}}}}
	}
	pool := func(s inventory.MemberState) *inventory.Pool {
		return &inventory.Pool{Groups: []inventory.PoolGroup{{FaultTolerance: 1, Members: []inventory.PoolMember{{State: s}}}}}
	}
	for name, c := range map[string]struct {
		Storage
		want string
	}{
		"healthy":               {disk(true, api.DiskHealthy, nil), ""},
		"no verdict":            {disk(true, api.DiskUnknown, nil), "unchecked"},
		"member with errors":    {disk(true, api.DiskWarning, nil), "warning"},
		"failing member":        {disk(true, api.DiskFailing, nil), "critical"},
		"missing member":        {disk(true, api.DiskUnknown, new(time.Time)), "critical"},
		"failing data disk":     {disk(false, api.DiskFailing, nil), "warning"},
		"missing data disk":     {disk(false, api.DiskUnknown, new(time.Time)), "warning"},
		"failing unused disk":   {unused(api.DiskFailing), "warning"},
		"unused disk, errors":   {unused(api.DiskWarning), ""},
		"degraded pool":         {Storage{Pool: pool(inventory.MemberAbsent)}, "critical"},
		"whole pool":            {Storage{Pool: pool(inventory.MemberOnline)}, ""},
		"pool that is catching": {Storage{Pool: pool(inventory.MemberOnline), Recovering: true}, "unchecked"},
		"unreported pool":       {Storage{HasPool: true}, "unchecked"},
	} {
		r := OfStorage(c.Storage)
		got := strings.Repeat("unchecked", len(r.Unchecked))
		for _, f := range r.Findings {
			got += string(f.Severity)
		}
		if got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
