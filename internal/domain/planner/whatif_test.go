package planner_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/planner"
)

// TestAssume checks that a hypothetical change affects only its own input and that
// invalid changes are rejected with a reason.
func TestAssume(t *testing.T) {
	web := func(version int64, content string) *module.Module {
		m, err := module.ParseDraft("a test", []byte(`{"module":"web","place":{"replicas":1},"resources":[{"file":{"path":"/web","content":"`+content+`"}}]}`))
		if err != nil {
			t.Fatal(err)
		}
		m.Version = version
		return &m
	}
	input := func() planner.Input {
		in := planner.Input{ID: "b1", Seed: 1, Modules: []module.Module{*web(1, "one")}}
		for _, id := range []string{"n1", "n2"} {
			in.Nodes = append(in.Nodes, planner.Node{ID: id, Hostname: id, Registration: api.Approved, Policy: api.PolicyInService, State: api.NodeInService,
				Disks: []planner.Disk{{ID: id + "d1", Policy: api.DiskPolicyInService, State: api.DiskInService}}, Seen: &planner.Seen{}})
		}
		in.Nodes = append(in.Nodes, planner.Node{ID: "n3", Policy: api.PolicyInService, State: api.NodeDecommissioned})
		return in
	}
	for _, c := range []struct {
		w     planner.WhatIf
		check func(in *planner.Input) bool
	}{
		{planner.WhatIf{}, func(in *planner.Input) bool { return in.Nodes[0].Policy == api.PolicyInService }},
		{planner.WhatIf{Event: "expunge", Nodes: []string{"n2"}}, func(in *planner.Input) bool {
			return in.Nodes[1].Policy == api.PolicyExpunged && in.Nodes[1].Disks[0].Policy == api.DiskPolicyExpunged
		}},
		{planner.WhatIf{Event: "graceful_remove", Nodes: []string{"n1"}}, func(in *planner.Input) bool { return in.Nodes[0].Policy == api.PolicyGracefulRemove }},
		{planner.WhatIf{Event: "quiesce", Nodes: []string{"n1"}}, func(in *planner.Input) bool { return in.Nodes[0].Policy == api.PolicyQuiesce }},
		{planner.WhatIf{Event: "no_provision", Nodes: []string{"n1"}}, func(in *planner.Input) bool { return in.Nodes[0].Policy == api.PolicyNoProvision }},
		{planner.WhatIf{Event: "resume", Nodes: []string{"n1"}}, func(in *planner.Input) bool { return in.Nodes[0].Policy == api.PolicyInService }},
		{planner.WhatIf{Event: "expunge", Disks: []string{"n2d1"}}, func(in *planner.Input) bool {
			return in.Nodes[1].Disks[0].Policy == api.DiskPolicyExpunged && in.Nodes[1].Policy == api.PolicyInService
		}},
		{planner.WhatIf{Event: "graceful_remove", Disks: []string{"n1d1"}}, func(in *planner.Input) bool { return in.Nodes[0].Disks[0].Policy == api.DiskPolicyGracefulRemove }},
		{planner.WhatIf{RemoveModules: []string{"web"}}, func(in *planner.Input) bool { return len(in.Modules) == 0 }},
		{planner.WhatIf{AddModules: []module.Module{*web(0, "one")}}, func(in *planner.Input) bool { return len(in.Modules) == 1 && in.Modules[0].Version == 1 }},
		{planner.WhatIf{AddModules: []module.Module{*web(0, "two")}}, func(in *planner.Input) bool { return len(in.Modules) == 1 && in.Modules[0].Version == 2 }},
		{planner.WhatIf{AddModules: []module.Module{*web(9, "two")}}, func(in *planner.Input) bool { return len(in.Modules) == 1 && in.Modules[0].Version == 9 }},
	} {
		in := input()
		modules, disks := in.Modules, in.Nodes[1].Disks
		if err := planner.Assume(&in, c.w); err != nil || !c.check(&in) {
			t.Errorf("%+v: err = %v, input = %+v", c.w, err, in)
		}
		if modules[0].Version != 1 || disks[0].Policy != api.DiskPolicyInService {
			t.Errorf("%+v: modified shared data", c.w)
		}
		planner.Plan(in)
	}
	bad := web(0, "x")
	bad.Resources = nil
	for _, c := range []struct {
		w    planner.WhatIf
		code api.Code
		want string
	}{
		{planner.WhatIf{Event: "expunge"}, api.CodeInvalid, "requires a node or a disk"},
		{planner.WhatIf{Event: "expunge", Nodes: []string{"n9"}}, api.CodeNotFound, `node "n9" not found`},
		{planner.WhatIf{Event: "expunge", Nodes: []string{"n3"}}, api.CodeConflict, "cannot change node n3"},
		{planner.WhatIf{Event: "explode", Nodes: []string{"n1"}}, api.CodeInvalid, `cannot preview "explode" for a node`},
		{planner.WhatIf{Event: "quiesce", Disks: []string{"n1d1"}}, api.CodeInvalid, `cannot preview "quiesce" for a disk`},
		{planner.WhatIf{Event: "expunge", Disks: []string{"d9"}}, api.CodeNotFound, `disk "d9" not found`},
		{planner.WhatIf{RemoveModules: []string{"db"}}, api.CodeNotFound, `module "db" has no desired version`},
		{planner.WhatIf{AddModules: []module.Module{*bad}}, api.CodeInvalid, "must name at least one resource"},
	} {
		in := input()
		if err := planner.Assume(&in, c.w); !api.IsCode(err, c.code) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: %v, want %s: %s", c.w, err, c.code, c.want)
		}
	}
}
