package agent

import (
	"fmt"
	"testing"

	"muster.internal/api/resource"
)

func TestDriftIsAlwaysCorrected(t *testing.T) {
	for _, tc := range []struct{ resource, field string }{
		{`{"user":{"name":"ops","ssh_keys":[]}}`, resource.FieldSSHKeys},
		{`{"user":{"name":"ops","groups":["adm"]}}`, resource.FieldGroups},
		{`{"file":{"path":"/etc/motd","content":"hello"}}`, resource.FieldContent},
		{`{"symlink":{"path":"/etc/link","target":"/etc/motd"}}`, resource.FieldTarget},
		{`{"service":{"name":"web"}}`, resource.FieldRunning},
		{`{"container":{"name":"web","image":"web:1"}}`, resource.FieldImage},
	} {
		t.Run(tc.resource, func(t *testing.T) {
			m := newFake()
			l := newLedger(m.powerSupply)
			text := `{"resources":[` + tc.resource + `]}`
			ref := apply(t, m, l, text).Lines[0].Ref
			check := func(step, trigger string, outcome resource.Outcome, isRecurring bool) {
				t.Helper()
				line := apply(t, m, l, text, func(w *Work) { w.Trigger = trigger }).Lines[0]
				if line.Outcome != outcome || line.RecurringDrift != isRecurring {
					t.Errorf("%s: got outcome %s, recurring %t; want %s, %t", step, line.Outcome, line.RecurringDrift, outcome, isRecurring)
				}
			}
			for i := range 5 {
				m.resources[ref][tc.field] = fmt.Sprint("other", i/2)
				check(fmt.Sprint("change ", i+1), triggerTimer, resource.OutcomeChanged, i > 0)
			}
			check("without a change", triggerTimer, resource.OutcomeOK, true)
			check("on request", resource.TriggerRequested, resource.OutcomeOK, false)
			check("after the request", triggerTimer, resource.OutcomeOK, false)
		})
	}
}

func TestLateStartAfterABootIsNoDrift(t *testing.T) {
	for field, wantDrift := range map[string]bool{resource.FieldRunning: false, resource.FieldEnabled: true} {
		m := newFake()
		l := newLedger(m.powerSupply)
		text := `resources: [{service: {name: web}}]`
		apply(t, m, l, text)
		m.resources["service:web.service"][field] = "no"
		line := apply(t, m, l, text, func(w *Work) { w.Trigger = triggerStart }).Lines[0]
		if line.Outcome != resource.OutcomeChanged || line.Drift != wantDrift {
			t.Errorf("not %s: got outcome %s and drift %t, want changed and %t", field, line.Outcome, line.Drift, wantDrift)
		}
	}
}
