package workloads_test

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/module"
	. "muster.internal/internal/control/controltest"
)

func moduleAfter(name string, after ...string) module.Module {
	m := MotdModule(name)
	m.Name, m.After = name, after
	return m
}

func TestApplyIsAtomicAndIdempotent(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, n := t.Context(), TwoNodes(t, s)
		policy := Must[api.BootPolicy](t)(s.Netboot.BootPolicy(ctx))
		policy.AutoEnroll = !policy.AutoEnroll
		good := api.Configuration{
			Modules:          []module.Module{moduleAfter("a", "b"), moduleAfter("b")},
			BootPolicy:       &policy,
			Nodes:            []api.NodeConfiguration{{Node: n[0], Labels: map[string]string{"rack": "r1"}}},
			ExpectedMachines: []api.ExpectedRow{{Serial: "LATER", Rack: "r2"}},
		}
		// apply returns the number of changes and whether anything was audited.
		apply := func(r api.ApplyRequest) (int, bool, error) {
			before := len(Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{})))
			result, err := s.Apply.As(Ada).Apply(ctx, r)
			return len(result.Changes), len(Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{}))) > before, err
		}
		expect := func(what string, r api.ApplyRequest, want int) {
			t.Helper()
			if got, audited, err := apply(r); err != nil || got != want || audited != (want > 0 && !r.DryRun) {
				t.Fatalf("%s: %d changes, want %d; audited: %v; %v", what, got, want, audited, err)
			}
		}

		bad := good
		bad.Modules = append(slices.Clone(good.Modules), moduleAfter("pin"))
		bad.Modules[2].Place = module.Rule{Pinned: []string{"nowhere"}}
		bad.Nodes = append(slices.Clone(good.Nodes), api.NodeConfiguration{Node: "nobody"})
		bad.ExpectedMachines = []api.ExpectedRow{{Serial: "LATER", Hostname: "not valid"}}
		_, audited, err := apply(api.ApplyRequest{Configuration: bad})
		var fields []string
		if p := new(api.Problem); errors.As(err, &p) {
			for _, e := range p.Errors {
				fields = append(fields, e.Field)
			}
		}
		if diff := cmp.Diff([]string{"expected_machines[0].hostname", "nodes[1].node", "modules[2].place.pinned"}, fields); diff != "" || audited {
			t.Fatalf("audited: %v; %v\n%s", audited, err, diff)
		}

		expect("dry run", api.ApplyRequest{Configuration: good, DryRun: true}, 5)
		expect("first apply", api.ApplyRequest{Configuration: good}, 5)
		expect("second apply", api.ApplyRequest{Configuration: good, Prune: true}, 0)
		reversed := api.Configuration{Modules: []module.Module{moduleAfter("b", "a"), moduleAfter("a")}}
		expect("reversed dependency", api.ApplyRequest{Configuration: reversed, Prune: true}, 2)
		_, _, err = apply(api.ApplyRequest{Configuration: api.Configuration{Modules: reversed.Modules[:1]}, Prune: true})
		WantCode(t, err, api.CodeInvalid) // b depends on a
		Must[api.ModuleVersion](t)(s.At(StartTime, Ada).SetDesiredVersion(ctx, "b", 1))
		expect("export", api.ApplyRequest{Configuration: Must[api.Configuration](t)(s.Apply.ExportConfiguration(ctx)), Prune: true}, 0)
		CheckStore(t, s)
	})
}

// Every route to a node's labels is refused until the request names the module.
func TestLabelChangesNeedConfirmation(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, n := t.Context(), TwoNodes(t, s)
		row := func(role string) []api.ExpectedRow {
			return []api.ExpectedRow{{Serial: SerialOf(t, s, n[0]), Labels: map[string]string{"role": role}}}
		}
		Must[api.ImportedMachines](t)(s.At(StartTime, Ada).ImportMachines(ctx, api.MachineImport{Rows: row("web")}))
		m := moduleAfter("web")
		m.Place.Where = map[string]string{"role": "web"}
		Must[api.ModuleVersion](t)(s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: m}))

		onlySecond := api.Configuration{Nodes: []api.NodeConfiguration{{Node: n[1], Labels: map[string]string{"a": "b"}}}}
		Must[api.ApplyResult](t)(s.Apply.As(Ada).Apply(ctx, api.ApplyRequest{Configuration: onlySecond, Prune: true})) // keeps imported labels
		noLabels := api.NodeConfiguration{Node: n[0], Labels: map[string]string{}}
		unlabel := api.LabelChange{Remove: []string{"role"}, Confirm: []string{"other"}}
		for route, err := range map[string]error{
			"label":  ErrorOf(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{n[0]}, Labels: unlabel})),
			"bulk":   ErrorOf(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: n, Labels: unlabel})),
			"import": ErrorOf(s.At(StartTime, Ada).ImportMachines(ctx, api.MachineImport{Rows: row("wbe")})),
			"apply":  ErrorOf(s.Apply.As(Ada).Apply(ctx, api.ApplyRequest{Configuration: api.Configuration{Nodes: []api.NodeConfiguration{noLabels}}})),
		} {
			if diff := cmp.Diff([]api.Impact{{Module: "web", MatchesNoNode: true}}, api.ImpactsOf(err)); diff != "" {
				t.Errorf("%s: %v\n%s", route, err, diff)
			}
		}
		if got := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, n[0])).Labels; !maps.Equal(got, m.Place.Where) {
			t.Errorf("the labels became %v", got)
		}
		unlabel.Confirm = []string{"web"}
		Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{n[0]}, Labels: unlabel}))
	})
}
