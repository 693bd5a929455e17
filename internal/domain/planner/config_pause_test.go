package planner_test

import (
	"fmt"
	"slices"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/testbed/expect"
)

// A rollout completes without a paused node, whose placement is neither updated nor restarted until the pause ends.
func TestRolloutSkipsPausedNode(t *testing.T) {
	for name, fields := range map[string]string{
		"each node":           eachNode,
		"workload":            eachNode + stopsOnDrain,
		"replicas":            threeReplicas,
		"replicas that surge": threeReplicas + `,"moves":"surge"`,
		"pinned":              `"place":{"pinned":["n1","n2","n3"]}`,
	} {
		t.Run(name, func(t *testing.T) {
			f := appFleet(t, 4, "a", fields)
			f.node("n1").Paused = true
			before := *f.on("app", "n1")
			f.want(appModule(2, "b", fields))
			f.converge()
			f.expectRollout(api.RolloutCompleted)
			f.wantVersionOn("app", "n1", 1)
			expect.Equal(t, "the generation in which the paused placement started", f.on("app", "n1").Since, before.Since)

			// After the pause the placement is updated, unless a surge replaces it on another node.
			f.node("n1").Paused = false
			f.converge()
			if got := f.on("app", "n1"); got != nil && got.Version != 2 {
				t.Errorf("after the pause: got version %d, want 2:\n%s", got.Version, f.lastReport())
			}
		})
	}
}

// A paused node has missed version 2. A drain still stops its app and the end of the drain starts it again, but neither
// brings the new version.
func TestPausedNodeIsDrainedWithoutUpdate(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode+stopsOnDrain)
	f.node("n1").Paused = true
	f.want(appModule(2, "b", eachNode+stopsOnDrain))
	f.converge()
	f.setPolicy("n1", api.PolicyQuiesce)
	f.expectDeclared("n1", appStopped)
	f.setPolicy("n1", api.PolicyInService)
	f.expectDeclared("n1", appRunning)
	f.wantVersionOn("app", "n1", 1)
}

// A pause keeps a node at its version of a module, but must not preserve access that was taken away. The node's declaration
// revokes each account, key and group that the change removes, and nothing else.
func TestPausedNodeLosesRevokedAccess(t *testing.T) {
	const key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4a"
	// account returns a module that declares one user.
	account := func(version int, user, groups, keys string) string {
		return fmt.Sprintf(`{module: app, version: %d, place: {each_node: true, where: {role: app}},
			resources: [{user: {name: %s, groups: [%s], ssh_keys: [%s]}}]}`, version, user, groups, keys)
	}
	keyAccess := resource.Access{Module: "app", User: "ops", Key: resource.KeyIdentity(key)}
	groupAccess := resource.Access{Module: "app", User: "ops", Group: "sudo"}
	all := []resource.Access{{Module: "app", User: "ops"}, keyAccess, groupAccess}
	for name, tc := range map[string]struct {
		change func(*fleet)
		want   []resource.Access
	}{
		"group added":     {func(f *fleet) { f.want(account(2, "ops", "sudo, adm", key)) }, nil},
		"key removed":     {func(f *fleet) { f.want(account(2, "ops", "sudo", "")) }, []resource.Access{keyAccess}},
		"group removed":   {func(f *fleet) { f.want(account(2, "ops", "", key)) }, []resource.Access{groupAccess}},
		"account renamed": {func(f *fleet) { f.want(account(2, "other", "sudo", key)) }, all},
		"label removed":   {func(f *fleet) { f.node("n1").Labels = nil }, all},
		"module removed":  {func(f *fleet) { f.unwant("app") }, all},
	} {
		for _, nodes := range []int{1, 3} {
			t.Run(fmt.Sprintf("%s with %d nodes", name, nodes), func(t *testing.T) {
				f := newFleet(t)
				for i := range nodes {
					f.add(fmt.Sprint("n", i+1), 0, "role=app")
				}
				f.want(account(1, "ops", "sudo", key))
				f.converge()
				f.node("n1").Paused = true
				tc.change(f)
				f.converge()

				declaration, err := blueprint.NewRenderer(f.target).Declaration("n1")
				expect.NoError(t, "Declaration", err)
				inEffect, _ := declaration.WithoutRevoked(declaration.Revocations)
				var kept, got []resource.Access
				for _, r := range inEffect.Resources {
					kept = append(kept, r.Access("app")...)
				}
				for _, access := range all {
					if !slices.Contains(kept, access) {
						got = append(got, access)
					}
				}
				expect.Equal(t, "the access that the paused node loses", got, tc.want)
				f.wantVersionOn("app", "n1", 1)
			})
		}
	}
}
