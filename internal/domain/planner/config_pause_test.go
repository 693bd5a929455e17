package planner_test

import (
	"fmt"
	"slices"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

func TestRolloutSkipsPausedNode(t *testing.T) {
	for _, fields := range []string{
		eachNode, eachNode + stopsOnDrain, threeReplicas, threeReplicas + `,"moves":"surge"`, `"place":{"pinned":["n1","n2","n3"]}`,
	} {
		t.Run(fields, func(t *testing.T) {
			f := appFleet(t, 4, "a", fields)
			f.node("n1").Paused = true
			before := *f.on("app", "n1")
			f.want(appModule(2, "b", fields))
			f.converge()
			f.expectRollout(api.RolloutCompleted)
			if got := f.on("app", "n1"); got == nil || got.Version != 1 || got.Since != before.Since {
				t.Fatalf("got %+v on the paused node, want it unchanged:\n%s", got, f.lastReport())
			}

			f.node("n1").Paused = false
			f.converge()
			if got := f.on("app", "n1"); got != nil && got.Version != 2 {
				t.Errorf("after the pause: got version %d, want 2:\n%s", got.Version, f.lastReport())
			}
		})
	}
}

func TestPausedNodeIsDrainedWithoutUpdate(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode+stopsOnDrain)
	f.node("n1").Paused = true
	f.want(appModule(2, "b", eachNode+stopsOnDrain))
	f.converge()
	f.setPolicy("n1", api.PolicyQuiesce)
	f.expectDeclared("n1", appStopped)
	f.setPolicy("n1", api.PolicyInService)
	f.expectDeclared("n1", appRunning)
	if got := f.on("app", "n1").Version; got != 1 {
		t.Errorf("got version %d, want 1", got)
	}
}

func TestPausedNodeLosesRevokedAccess(t *testing.T) {
	const key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4a"
	const text = `{module: app, version: %d, place: {each_node: true, where: {role: app}}, resources: [{user: {name: %s, groups: [%s], ssh_keys: [%s]}}]}`
	keyAccess := resource.Access{Module: "app", User: "ops", Key: resource.KeyIdentity(key)}
	groupAccess := resource.Access{Module: "app", User: "ops", Group: "sudo"}
	all := []resource.Access{{Module: "app", User: "ops"}, keyAccess, groupAccess}
	for name, tc := range map[string]struct {
		change func(*fleet)
		want   []resource.Access
	}{
		"nothing": {func(f *fleet) { f.want(fmt.Sprintf(text, 2, "ops", "sudo, adm", key)) }, nil},
		"key":     {func(f *fleet) { f.want(fmt.Sprintf(text, 2, "ops", "sudo", "")) }, []resource.Access{keyAccess}},
		"group":   {func(f *fleet) { f.want(fmt.Sprintf(text, 2, "ops", "", key)) }, []resource.Access{groupAccess}},
		"account": {func(f *fleet) { f.want(fmt.Sprintf(text, 2, "other", "sudo", key)) }, all},
		"label":   {func(f *fleet) { f.node("n1").Labels = nil }, all},
		"module":  {func(f *fleet) { f.unwant("app") }, all},
	} {
		for _, nodes := range []int{1, 3} {
			t.Run(fmt.Sprintf("%s with %d nodes", name, nodes), func(t *testing.T) {
				f := newFleet(t)
				for i := range nodes {
					f.add(fmt.Sprint("n", i+1), 0, "role=app")
				}
				f.want(fmt.Sprintf(text, 1, "ops", "sudo", key))
				f.converge()
				f.node("n1").Paused = true
				tc.change(f)
				f.converge()
				d, err := blueprint.NewRenderer(f.target).Declaration("n1")
				if err != nil {
					t.Fatal(err)
				}
				var got []resource.Access
				for _, r := range d.Revocations {
					got = append(got, r.Access)
				}
				if !slices.Equal(got, tc.want) {
					t.Errorf("got the revocations %v, want %v:\n%s", got, tc.want, f.lastReport())
				}
				if got := f.on("app", "n1").Version; got != 1 {
					t.Errorf("got version %d, want 1", got)
				}
			})
		}
	}
}
