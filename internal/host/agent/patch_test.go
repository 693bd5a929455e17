package agent

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api/resource"
)

func afterPatch(b PatchBaseline) func(*Work) { return func(w *Work) { w.AfterPatch = &b } }

func TestWhatEveryPatchOverwritesIsNotDrift(t *testing.T) {
	m, l := machineRunningWeb()
	text := configured("ours", restartedWeb)
	apply(t, m, l, text)
	for range 4 {
		m.resources["file:/srv/a"] = fileState("the package's")
		m.start("service:web.service")
		expect(t, apply(t, m, l, text, afterPatch(PatchBaseline{})), "changed", "changed file:/srv/a updated", "changed service:web.service restarted")
		wantLoaded(t, m, "ours")
	}
	m.resources["file:/srv/a"] = fileState("the package's")
	expect(t, apply(t, m, l, text), "changed", "changed file:/srv/a updated drift", "changed service:web.service restarted")
}

func TestUpdatedPackageRestartsItsDependents(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	const text = "resources:\n- package: {name: chrony}\n- service: {name: chrony, restart_on: [package:chrony]}"
	apply(t, m, l, text)
	m.resources["package:chrony"][resource.FieldVersion] = "1"
	before := afterPatch(PatchBaseline{Versions: map[resource.Ref]string{"package:chrony": "1"}})
	expect(t, apply(t, m, l, text, before), "ok", "ok package:chrony", "ok service:chrony.service")
	m.resources["package:chrony"][resource.FieldVersion] = "2"
	expect(t, apply(t, m, l, text, before), "changed", "ok package:chrony", "changed service:chrony.service restarted")
	expect(t, apply(t, m, l, text), "ok", "ok package:chrony", "ok service:chrony.service")
}

func TestPatchFailsOnlyForNewFaults(t *testing.T) {
	differs := []resource.Difference{{Field: resource.FieldContent}}
	for name, c := range map[string]struct {
		line  resource.Line
		fails bool
	}{
		"repaired":          {resource.Line{Ref: "file:/a", Outcome: resource.OutcomeChanged, Differences: differs}, false},
		"failed":            {resource.Line{Ref: "file:/a", Outcome: resource.OutcomeFailed}, true},
		"unreadable":        {resource.Line{Ref: "file:/a", Outcome: resource.OutcomeUnknown}, true},
		"may not repair":    {resource.Line{Ref: "file:/a", Outcome: resource.OutcomeKept, Differences: differs}, true},
		"cannot restart":    {resource.Line{Ref: "service:a.service", Outcome: resource.OutcomeFailed}, true},
		"awaits the reboot": {resource.Line{Ref: "service:a.service", Outcome: resource.OutcomeKept, Differences: differs}, false},
	} {
		r := resource.Report{Lines: []resource.Line{c.line}}
		if err := (PatchBaseline{}).Check(r); (err != nil) != c.fails {
			t.Errorf("%s: %v", name, err)
		}
		if err := (PatchBaseline{Faulty: FaultyResources(r)}).Check(r); err != nil {
			t.Errorf("%s, as before the patch: %v", name, err)
		}
	}
}

func TestServicesThatScriptsMustNotStart(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	apply(t, m, l, "resources:\n- service: {name: moved}\n- service: {name: paused}\n- service: {name: stays}\n- service: {name: idle, running: false}")
	d := parseDeclaration(t, "resources:\n- service: {name: paused}\n- service: {name: stays}")
	d.Resources[0].Stopped = true
	if got := StoppedServices(d, l); !slices.Equal(got, []string{"paused.service"}) {
		t.Errorf("stopped: %q", got)
	}
	if got := strings.Join(FormerServices([]string{"stays.service", "old.timer"}, l.All(), d), " "); got != "old.timer moved.service" {
		t.Errorf("former: %q", got)
	}
	var many []string
	for i := range maxFormerServices {
		many = append(many, fmt.Sprintf("job@%d.service", i))
	}
	if got := FormerServices(many, l.All(), d); len(got) != maxFormerServices || got[len(got)-1] != "moved.service" {
		t.Errorf("beyond the limit: %q", got)
	}
}
