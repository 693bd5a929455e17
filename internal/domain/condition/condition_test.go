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
	text := strings.Repeat("raised ", len(u.Raised)) + strings.Repeat("cleared ", len(u.Cleared))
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
		"a state ends by itself, and soon returns": {
			{false, state(critical, ""), "raised critical"},
			{true, state(critical, ""), "critical acknowledged"},
			{false, found(), "cleared"},
			{false, state(critical, ""), "raised critical acknowledged"},
			{false, found(), "cleared"},
			{false, state(critical, "other"), "raised critical"},
			{false, found(), "critical"},
			{false, Report{Deliberate: true}, "cleared"},
		},
		"a state returns worse": {
			{false, state(warning, ""), "raised warning"},
			{true, found(), "cleared"},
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

var (
	hot  = found(Finding{Key: "sensor/a", Severity: critical, Message: "hot"})
	warm = found(Finding{Key: "sensor/a", Severity: warning, Message: "warm"})
	cool = found()
)

// alternate sends a report every five minutes: a for one of them, and then b for the gap. It acknowledges
// whatever is raised, and counts the events and the acknowledgements that this takes.
func (m *machine) alternate(a, b Report, gap, total time.Duration) (events, acknowledgements int) {
	const interval = 5 * time.Minute
	for at := time.Duration(0); at < total; at += interval {
		r := b
		if at%(interval+gap) == 0 {
			r = a
		}
		m.now = m.now.Add(interval - time.Minute)
		got := m.report(r)
		events += strings.Count(got, "raised") + strings.Count(got, "cleared")
		if len(Current(m.Records)) > 0 && !strings.Contains(got, "acknowledged") {
			m.acknowledge()
			acknowledgements++
		}
	}
	return events, acknowledgements
}

func TestFlappingIsDamped(t *testing.T) {
	for name, c := range map[string]struct {
		between                  Report
		gap                      time.Duration
		events, acknowledgements int
	}{
		"at every check":      {cool, 5 * time.Minute, 5, 1},
		"around a threshold":  {warm, 5 * time.Minute, 3, 3},
		"every 45 minutes":    {cool, 40 * time.Minute, 9, 1},
		"with hourly reports": {cool, time.Hour, 9, 3},
		"every three hours":   {cool, 3 * time.Hour, 13, 7},
	} {
		m := newMachine()
		events, acknowledgements := m.alternate(hot, c.between, c.gap, 7*24*time.Hour)
		if events != c.events || acknowledgements != c.acknowledgements {
			t.Errorf("%s: %d events and %d acknowledgements in a week, want %d and %d",
				name, events, acknowledgements, c.events, c.acknowledgements)
		}
		if all := Current(m.Records); len(all) != 1 || all[0].Severity != critical ||
			!strings.HasPrefix(all[0].Message, "hot (comes and goes") {
			t.Errorf("%s: %+v", name, all)
		}
	}
}

func TestRepairOfAFlappingCondition(t *testing.T) {
	flapping := func() *machine {
		m := newMachine()
		m.alternate(hot, cool, 5*time.Minute, 24*time.Hour+5*time.Minute)
		return m
	}
	m := flapping()
	if m.report(cool); m.Records[0].Message != "hot (comes and goes; not at the last check)" {
		t.Errorf("at once: %+v", m.Records)
	}
	for _, step := range []struct {
		after  time.Duration
		report Report
		want   string
	}{
		{13 * time.Minute, cool, "critical acknowledged"},
		{0, cool, "cleared"},
		{time.Hour, hot, "raised critical"},
		{flapWindow, hot, "critical"},
		{0, cool, "cleared"}, // it had become steady
		{flapWindow, cool, ""},
	} {
		m.now = m.now.Add(step.after)
		if got := m.report(step.report); got != step.want {
			t.Fatalf("got %q for %+v", got, step)
		}
	}
	if len(m.Records) > 0 {
		t.Errorf("still stored: %+v", m.Records)
	}
	for _, source := range []api.ConditionSource{api.SourceBurnIn, api.SourceInstall} {
		if got := flapping().report(Report{Source: source}); got != "cleared" {
			t.Errorf("%s, which may never report again: %q", source, got)
		}
	}
}

// An agent reports its first boot again only if that has changed.
func TestCheckOfAFirstBootDoesNotExpire(t *testing.T) {
	check := api.ConditionCheck{Source: api.SourceInstall, CheckedAt: newMachine().now}
	if all := Checks([]api.ConditionCheck{check}, check.CheckedAt.Add(10*CheckTTL)); !slices.Contains(all, check) {
		t.Errorf("got %+v", all)
	}
}

func TestRepeatedReportOnlyRenewsTimes(t *testing.T) {
	m, r := newMachine(), found(Finding{Key: "fan", Message: "fan 2 has stopped"})
	m.report(r)
	if u := Apply(m.State, r, m.now.Add(4*time.Minute)); !u.IsEmpty() {
		t.Errorf("after four minutes: %+v", u)
	}
	if u := Apply(m.State, found(), m.now.Add(time.Minute)); u.Check == nil {
		t.Error("a check that ends a condition must not look older than that")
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
			r.Findings = append(r.Findings,
				Finding{Key: key, Severity: "odd", OneTime: true, Message: strings.Repeat("é\x1b\x00", 999)})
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
		d := api.NodeDisk{Disk: api.Disk{Serial: "S4EVNX0R"}, Member: member, Health: api.DiskHealth{Condition: c},
			MissingSince: missing}
		return Storage{Adopted: []api.NodeDisk{d}}
	}
	unused := func(c api.DiskCondition) Storage {
		return Storage{Unused: []UnusedDisk{{Identity: "wwn 1", Health: api.DiskHealth{Condition: c}}}}
	}
	pool := func(s inventory.MemberState) *inventory.Pool {
		return &inventory.Pool{Groups: []inventory.PoolGroup{{FaultTolerance: 1,
			Members: []inventory.PoolMember{{State: s}}}}}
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

func TestConditionsCallADiskByItsName(t *testing.T) {
	failing := api.DiskHealth{Condition: api.DiskFailing, Reason: "worn"}
	disk := func(id, serial string) api.NodeDisk {
		return api.NodeDisk{ID: id, State: api.DiskInService, Health: failing, Disk: api.Disk{Serial: serial, WWN: "0x5002538e4" + id}}
	}
	r := OfStorage(Storage{
		Adopted: []api.NodeDisk{disk("1", "S4EVNX0R"), disk("2", "TWIN"), disk("3", "TWIN")},
		Unused:  []UnusedDisk{{Identity: "wwn 4", Name: "PHLJ9", Health: failing}},
	})
	var got []string
	for _, f := range r.Findings {
		got = append(got, f.Key+": "+f.Message)
	}
	want := "S4EVNX0R: disk S4EVNX0R is failing: worn, wwn-0x5002538e42: disk TWIN is failing: worn, wwn-0x5002538e43: disk TWIN is failing: worn, " +
		"PHLJ9: disk PHLJ9, which muster does not use, is failing: worn"
	if api.JoinList(got) != want {
		t.Errorf("got %q", got)
	}
}
