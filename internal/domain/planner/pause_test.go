package planner_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// expectDeclared checks a node's resources. Those declared as stopped have a suffix.
func (f *fleet) expectDeclared(node, want string) {
	f.t.Helper()
	d, err := blueprint.NewRenderer(f.target).Declaration(node)
	var got []string
	for _, r := range d.Resources {
		got = append(got, string(r.Ref())+map[bool]string{true: "(stopped)"}[r.Stopped])
	}
	if strings.Join(got, " ") != want || err != nil {
		f.t.Errorf("%s declares %q (%v), want %q:\n%s", node, got, err, want, f.lastReport())
	}
}

const (
	appRunning = "file:/etc/app service:app.service"
	appStopped = appRunning + "(stopped)"
)

func (f *fleet) setPolicy(node string, policy api.NodePolicy) {
	f.t.Helper()
	f.node(node).Policy = policy
	f.converge()
}

func TestDrainRemovesNothingThatStays(t *testing.T) {
	for fields, want := range map[string]string{
		eachNode:                    appRunning,
		eachNode + stopsOnDrain:     appStopped,
		threeReplicas + holdsData:   appStopped,
		`"place":{"pinned":["n1"]}`: appStopped,
	} {
		f := appFleet(t, 3, "a", fields)
		if f.setPolicy("n1", api.PolicyQuiesce); f.node("n1").State != api.NodeQuiesced {
			t.Errorf("%s: not quiesced:\n%s", fields, f.lastReport())
		}
		f.expectDeclared("n1", want)
		f.setPolicy("n1", api.PolicyInService)
		f.expectDeclared("n1", appRunning)
	}
}

func TestPausedPlacementFollowsItsModule(t *testing.T) {
	f := appFleet(t, 2, "a", eachNode)
	f.setPolicy("n1", api.PolicyQuiesce)
	id := f.on("app", "n1").ID
	for i, step := range []struct {
		config, fields, want string
		kind                 api.PlacementKind
	}{
		{"a", stopsOnDrain, appStopped, api.PlacementPerNode},
		{"b", stopsOnDrain, appStopped, api.PlacementPerNode},
		{"b", "", appRunning, api.PlacementPerNode},
		{"c", `,"base":true`, appRunning, api.PlacementBase},
		{"d", stopsOnDrain, appStopped, api.PlacementPerNode},
		{"e", "", appRunning, api.PlacementPerNode},
	} {
		f.want(appModule(i+2, step.config, eachNode+step.fields))
		f.converge()
		f.expectDeclared("n1", step.want)
		if pl := f.on("app", "n1"); pl.ID != id || pl.Version != int64(i+2) || pl.Kind != step.kind || f.fileOn("n1") != step.config {
			t.Fatalf("version %d: %+v\n%s", i+2, pl, f.lastReport())
		}
	}
}

func TestPausedPlacementIsRemovedWithConfirmation(t *testing.T) {
	f := appFleet(t, 2, "a", eachNode+stopsOnDrain)
	f.setPolicy("n1", api.PolicyQuiesce)
	f.unwant("app")
	f.plan()
	if f.expectDeclared("n1", ""); f.on("app", "n1") == nil {
		t.Error("it is gone before the agent has removed it")
	}
	if f.converge(); f.on("app", "n1") != nil {
		t.Error(f.lastReport())
	}
}

func TestKeptModuleUsesTheBudget(t *testing.T) {
	for fields, wait := range map[string]string{
		`"place":{"each_node":true,"minimum":2}`:     "needs 2 other verified placements",
		eachNode + `,"health":{"ok_to_stop":["ok"]}`: "which is drained and may be switched off",
	} {
		f := appFleet(t, 3, "a", fields)
		f.budget.MaxUnavailable = "100%"
		f.node("n1").Policy = api.PolicyQuiesce
		f.setPolicy("n2", api.PolicyQuiesce)
		if f.expectReport(wait); f.node("n1").State != api.NodeQuiesced || f.node("n2").State == api.NodeQuiesced {
			t.Errorf("n1 is %s and n2 is %s", f.node("n1").State, f.node("n2").State)
		}
		if f.setPolicy("n1", api.PolicyInService); f.node("n2").State != api.NodeQuiesced {
			t.Error(f.lastReport())
		}
	}
}

func TestStopCheckSaysWhetherItLeaves(t *testing.T) {
	f := appFleet(t, 2, "a", eachNode+`,"health":{"ok_to_stop":["ok"]}`)
	f.refuseAll(resource.TaskOKToStop, "busy")
	for _, step := range [][2]string{{string(api.PolicyQuiesce), "pause"}, {string(api.PolicyGracefulRemove), "leave"}} {
		f.setPolicy("n1", api.NodePolicy(step[0]))
		if env := f.hosts["n1"].commands[0].Tasks[0].Environment; !slices.Contains(env, "MUSTER_STOP="+step[1]) {
			t.Errorf("%s: the command gets %v", step[0], env)
		}
	}
}

func TestStopIsReadBack(t *testing.T) {
	const service = "service:app.service"
	f := appFleet(t, 1, "a", `"place":{"pinned":["n1"]}`)
	f.node("n1").Policy = api.PolicyQuiesce
	f.plan()
	r := blueprint.NewRenderer(f.target)
	own := []resource.Resource{{Service: &resource.Service{Name: "app.service"}}}
	for name, c := range map[string]struct {
		outcome resource.Outcome // empty if the report has no line
		ledger  bool             // the ledger says that it is stopped
		own     []resource.Resource
		stopped bool
	}{
		"stopped":          {outcome: resource.OutcomeChanged, stopped: true},
		"stopped earlier":  {ledger: true, stopped: true},
		"no evidence":      {},
		"failed":           {outcome: resource.OutcomeFailed, ledger: true},
		"kept by the node": {outcome: resource.OutcomeOK, own: own},
	} {
		report := &resource.Report{Generation: f.targetNode("n1").Generation}
		if c.outcome != "" {
			report.Lines = []resource.Line{{Ref: service, Outcome: c.outcome}}
		}
		f.node("n1").Seen = new(new(planner.ObserveCache).Observe(r, "n1", planner.Observed{Report: report, Own: c.own, Owned: []planner.Owned{{Ref: "file:/etc/app"}, {Ref: service, Stopped: c.ledger}}}))
		b, plan := planner.Plan(f.input())
		health := planner.Health(f.input()).Placements[f.on("app", "n1").ID].Health
		if (b.Nodes[0].State == api.NodeQuiesced) != c.stopped || (health == api.HealthStopped) != c.stopped {
			t.Errorf("%s: the node is %s and the placement %s:\n%s", name, b.Nodes[0].State, health, reportText(plan))
		}
	}
}

func TestSharedWorkloadKeepsRunning(t *testing.T) {
	const text = `{"module":%q,"version":1,"place":%s,"resources":[{"service":{"name":"runtime"}}%s]}`
	f := newFleet(t)
	f.add("n1", 0, "")
	f.want(fmt.Sprintf(text, "host", `{"each_node":true}`, ""))
	f.want(fmt.Sprintf(text, "app", `{"pinned":["n1"]}`, `,{"container":{"name":"app","image":"app"}}`))
	f.converge()
	f.setPolicy("n1", api.PolicyQuiesce)
	f.expectDeclared("n1", "service:runtime.service container:app(stopped)")
	share, _ := blueprint.NewRenderer(f.target).Declaration("n1")
	if share.Resources[0].Exclusive || !share.Resources[1].Exclusive {
		t.Errorf("only the container is exclusive: %+v", share.Resources)
	}
	own := resource.Declaration{Resources: []resource.Resource{{Container: &resource.Container{Name: "app", Image: "app"}}}}
	if d := blueprint.Merge(share, own, 1); len(d.Resources) != 2 || d.Resources[1].Stopped {
		t.Errorf("the node's own container is stopped: %+v", d.Resources)
	}
}

func TestNewModuleReachesDrainedNodeOrWaits(t *testing.T) {
	for fields, want := range map[string]string{`,"base":true`: appRunning, "": appRunning, stopsOnDrain: ""} {
		f := newFleet(t)
		f.add("n1", 0, "")
		f.add("n2", 0, "")
		f.converge()
		f.setPolicy("n1", api.PolicyQuiesce)
		f.want(appModule(1, "a", eachNode+fields))
		f.converge()
		if f.expectDeclared("n1", want); f.node("n1").State != api.NodeQuiesced {
			t.Errorf("n1 is %s", f.node("n1").State)
		}
		if want == "" {
			f.wantReport("app is pending on n1: its node is")
		}
		f.setPolicy("n1", api.PolicyInService)
		f.expectDeclared("n1", appRunning)
	}
}

func TestPausedSingletonLosesRemovedKey(t *testing.T) {
	const text = `{"module":"app","version":%d,"place":{"pinned":["n1"]},
		"resources":[{"user":{"name":"ops","ssh_keys":[%s]}},{"service":{"name":"app"}}]}`
	const key = `"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4`
	const alice, bob, carol = key + `a alice"`, key + `b bob"`, key + `c carol"`
	f := newFleet(t)
	f.add("n1", 0, "")
	f.want(fmt.Sprintf(text, 1, alice+","+bob))
	f.converge()
	f.setPolicy("n1", api.PolicyQuiesce)
	for i, step := range []struct {
		keys string
		want int64
	}{{alice + "," + bob + "," + carol, 1}, {alice, 3}} {
		f.want(fmt.Sprintf(text, i+2, step.keys))
		f.converge()
		if got := f.on("app", "n1").Version; got != step.want {
			t.Errorf("it has version %d, want %d:\n%s", got, step.want, f.lastReport())
		}
		f.expectDeclared("n1", "user:ops service:app.service(stopped)")
	}
	f.setPolicy("n1", api.PolicyInService)
	if f.expectDeclared("n1", "user:ops service:app.service"); f.on("app", "n1").Version != 3 {
		t.Error(f.lastReport())
	}
}

func TestAdoptedServiceLeavesWithItsPlacement(t *testing.T) {
	const text = `{"module":"app","version":1,"place":%s,
		"resources":[{"service":{"name":"runtime"}},{"service":{"name":"app"},"adopt":true}]}`
	for place, want := range map[string]bool{`{"replicas":2}`: true, `{"pinned":["n1","n2"]}`: true, `{"each_node":true}`: false} {
		f := newFleet(t)
		f.add("n1", 0, "")
		f.add("n2", 0, "")
		f.want(fmt.Sprintf(text, place))
		f.converge()
		d, _ := blueprint.NewRenderer(f.target).Declaration("n1")
		if d.Resources[0].Exclusive || d.Resources[1].Exclusive != want {
			t.Errorf("%s: %+v", place, d.Resources)
		}
	}
}

func TestDrainStopsADependencyAfterItsDependentHasLeft(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode+stopsOnDrain)
	f.want(`{module: user, version: 1, place: {replicas: 2, minimum: 1}, after: [app], resources: [{service: {name: user}}]}`)
	f.converge()
	f.node("n1").Policy = api.PolicyQuiesce
	f.plan()
	f.expectDeclared("n1", appRunning+" service:user.service")
	f.converge()
	f.expectDeclared("n1", appStopped)
	if state := f.node("n1").State; state != api.NodeQuiesced {
		t.Errorf("n1 is %s:\n%s", state, f.lastReport())
	}
}

func TestRolloutWaitsForThePlacementThatIsStillBeingRemoved(t *testing.T) {
	for _, place := range []string{eachNode, `"place":{"pinned":["n1"]}`} {
		f := appFleet(t, 1, "a", place)
		f.unwant("app")
		f.plan()
		f.want(appModule(2, "b", place))
		f.plan()
		f.plan()
		f.expectRollout(api.RolloutProgressing)
		f.converge()
		f.expectRollout(api.RolloutCompleted)
		f.expectDeclared("n1", appRunning)
	}
}
