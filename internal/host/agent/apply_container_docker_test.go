package agent

import (
	"slices"
	"strings"
	"testing"

	"muster.internal/api/resource"
)

// A dockerMachine has lost Docker's firewall rules, which cuts off the container web until Docker restarts.
type dockerMachine struct {
	*machine
	running  string // the names of the running containers
	restarts int    // of Docker
}

func (m *dockerMachine) Read(ref resource.Ref) (resource.State, error) {
	s, err := m.machine.Read(ref)
	if ref == "container:web" && m.restarts == 0 {
		s[resource.FieldFailure], s[resource.FieldStoppedByRepair] = "its network is cut off", m.running
	}
	return s, err
}

func (m *dockerMachine) Restart(ref resource.Ref) error {
	if ref != dockerService {
		return m.machine.Restart(ref)
	}
	m.restarts++
	m.resources["container:web"][resource.FieldRunning] = resource.No // as without a restart policy
	return nil
}

func TestLostRulesRestartDockerOnlyWithConsent(t *testing.T) {
	const text = "resources: [{container: {name: db, image: db, network: host}}, {container: {name: web, image: web}}]"
	placed := func(name string, restart int64) resource.Workload {
		return resource.Workload{ID: name, Resources: []resource.Ref{resource.NewRef(resource.KindContainer, name)}, Restart: restart}
	}
	const asks, restarts = "when the disruption budget allows it", "the agent restarted Docker"
	for _, c := range []struct {
		name, running string
		workloads     []resource.Workload
		want          string
	}{
		{"no placement restarts", "db web", []resource.Workload{placed("db", 0), placed("web", 0)}, asks},
		{"one placement restarts", "db web", []resource.Workload{placed("db", 2), placed("web", 0)}, asks},
		{"an operator restarts the other", "db web", []resource.Workload{placed("db", 0), placed("web", 2)}, ""},
		{"all placements restart", "db web", []resource.Workload{placed("db", 2), placed("web", 2)}, restarts},
		{"the node's own container beside a placement", "db web", []resource.Workload{placed("db", 0)}, asks},
		{"that placement restarts", "db web", []resource.Workload{placed("db", 2)}, restarts},
		{"only the node's own containers", "db web", nil, restarts},
		{"somebody else's container", "db legacy web", nil, "also stops legacy, which muster does not manage"},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := &dockerMachine{machine: newFake(), running: c.running}
			l := newLedger(m.powerSupply)
			apply(t, m.machine, l, text)
			d := parseDeclaration(t, text)
			d.Workloads = c.workloads
			r, err := Apply(Work{Declaration: d}, m, l)
			if err != nil {
				t.Fatal(err)
			}
			web := r.Lines[slices.IndexFunc(r.Lines, func(l resource.Line) bool { return l.Ref == "container:web" })]
			if !strings.Contains(web.Reason, c.want) || web.AwaitsRuntimeRestart != (c.want == asks) {
				t.Errorf("got the line %+v, want one with %q", web, c.want)
			}
			if got, want := m.restarts == 1, c.want == restarts; got != want {
				t.Errorf("Docker has restarted %d times, want a restart: %t", m.restarts, want)
			}
			if c.want == restarts && (web.Outcome != resource.OutcomeChanged || web.Drift) {
				t.Errorf("got the line %+v, want a change without drift", web)
			}
		})
	}
}
