package fleet

import (
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
)

func declarationWithSecret(name string) resource.Declaration {
	return resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/etc/key", Secret: true, Template: "{{ secret_" + name + " }}"}}}}
}

// A secret is delivered only to the nodes that refer to it, and cannot be removed while
// any does.
func TestSecrets(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		setUpNode(t, s, machineNo(1), startTime)
		node := must[api.Registration](t)(s.Registration.Registration(ctx, machineNo(1).uuid)).NodeID
		set := func(name, value string) {
			must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, name, api.SecretValue{Value: value}))
		}
		wantDelivered := func(want string) {
			t.Helper()
			if n := must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, 0)); fmt.Sprint(n.Generation, n.Declaration.Values) != want {
				t.Errorf("delivered %d %v, want %s", n.Generation, n.Declaration.Values, want)
			}
		}
		for name, value := range map[string]string{"Key": "x", "empty": "", "binary": "\xff", "long": strings.Repeat("x", api.MaxSecret+1)} {
			_, err := s.At(startTime, ada).SetSecret(ctx, name, api.SecretValue{Value: value})
			wantCode(t, err, api.CodeInvalid)
		}
		m := motdModule("")
		m.Resources = declarationWithSecret("other").Resources
		_, err := s.At(startTime, ada).AddModule(ctx, api.AddModuleRequest{Module: m})
		wantCode(t, err, api.CodeInvalid)
		_, err = s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, declarationWithSecret("key"))
		wantCode(t, err, api.CodeInvalid)

		set("key", "planted1")
		must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, declarationWithSecret("key")))
		set("key", "planted1")
		set("other", "planted3")
		wantDelivered("1 map[secret_key:planted1]")
		set("key", "planted2")
		wantDelivered("2 map[secret_key:planted2]")
		must[api.ModuleVersion](t)(s.At(startTime, ada).AddModule(ctx, api.AddModuleRequest{Module: m}))
		all := must[[]api.Secret](t)(api.All(ctx, s.Secrets.Secrets, api.SecretFilter{}))
		if len(all) != 2 || all[0].Version != 2 || len(all[0].Nodes) != 1 || len(all[1].Modules) != 1 {
			t.Errorf("%+v", all)
		}
		shown := fmt.Sprint(all, must[api.NodeDeclaration](t)(s.Delivery.LoadDeclaration(ctx, node)))
		db := rawDB(t, s)
		for _, table := range tables {
			shown += fmt.Sprint(rowsOf(t, db, table))
		}
		if strings.Contains(shown, "planted") || strings.Contains(shown, hex.EncodeToString([]byte("planted"))) {
			t.Error("a secret value is readable")
		}

		wantCode(t, s.At(startTime, ada).RemoveSecret(ctx, "key"), api.CodeConflict)
		wantCode(t, s.At(startTime, ada).RemoveSecret(ctx, "other"), api.CodeConflict)
		must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, declarationWithSecret("other")))
		if err := s.At(startTime, ada).RemoveSecret(ctx, "key"); err != nil {
			t.Error(err)
		}
		wantCode(t, s.At(startTime, ada).RemoveSecret(ctx, "key"), api.CodeNotFound)
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, node, api.ExpungeRequest{Confirm: machineNo(1).uuid, Reason: "stolen"}))
		if all := must[[]api.Secret](t)(api.All(ctx, s.Secrets.Secrets, api.SecretFilter{})); len(all[0].Nodes) > 0 {
			t.Errorf("an expunged node is still listed as a user: %+v", all)
		}
		checkStore(t, s)
	})
}

// A secret update and a plan never give a node the same generation, whichever comes
// first.
func TestSecretUpdateDuringPendingPlan(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		set := func(value string) {
			must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: value}))
		}
		publish := func(b *api.Blueprint) {
			t.Helper()
			d := declarationWithSecret("key")
			d.Generation, d.Resources[0].File.Path = b.Nodes[0].Generation, "/"+b.ID
			if err := s.Planning.PublishDeclaration(ctx, startTime, api.SystemCaller, nodes[0], b.ID, d); err != nil {
				t.Fatal(err)
			}
		}
		b1 := s.mustSetTarget(t, childBlueprint(nil, "b1", nodes))
		publish(b1)
		b2 := childBlueprint(b1, "b2", nodes)
		b2.Nodes[0].Generation = 2
		set("one")
		_, err := s.Planning.AdvanceTarget(ctx, startTime, ada, b2, api.PlanReport{})
		wantCode(t, err, api.CodeConflict)

		b2.Nodes[0].Generation = 3
		s.mustSetTarget(t, b2)
		set("two")
		publish(b2)
		if n := must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, nodes[0], 2)); n.Declaration.Values["secret_key"] != "two" {
			t.Errorf("%+v", n.Declaration)
		}
		unreached := func() int {
			return len(must[[]api.Secret](t)(api.All(ctx, s.Secrets.Secrets, api.SecretFilter{}))[0].Unreached)
		}
		before := unreached()
		must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, startTime, api.SystemCaller, nodes[0], 4, errors.New("delivery failed")))
		if after := unreached(); before != 0 || after != 1 {
			t.Errorf("%d unreached nodes before the delivery failure and %d after, want 0 and 1", before, after)
		}
	})
}

// After the master key is lost, a secret can be set again and its node declared again.
func TestSecretsAfterMasterKeyLoss(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, node := t.Context(), twoNodes(t, s)[0]
		for i, value := range []string{"one", "two"} {
			must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: value}))
			must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, startTime, ada, node, declarationWithSecret("key")))
			if n := must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, int64(i))); n.Declaration == nil || n.Declaration.Values["secret_key"] != value {
				t.Fatalf("delivered %+v", n.Declaration)
			}
			key := []byte(strings.Repeat(value[:1], 32))
			s.Vault = must[*store.Vault](t)(store.NewVault(key))
			execSQL(t, s, "UPDATE master_key SET fingerprint = '"+store.MasterKeyFingerprint(key)+"'")
			_, err := s.Delivery.LoadDeclaration(ctx, node)
			wantCode(t, err, api.CodeConflict)
		}
	})
}

func TestRestoredBlueprintRequiresItsSecrets(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), childBlueprint(nil, "b1", twoNodes(t, s))
		b.Modules[0].Resources = declarationWithSecret("key").Resources
		must[api.BlueprintTarget](t)(s.At(startTime, ada).SetPlanning(ctx, api.PlanningChange{Planning: false, Reason: "manual change"}))
		_, err := s.Planning.SetTargetManually(ctx, startTime, ada, b, api.PlanReport{}, store.Override{})
		wantCode(t, err, api.CodeInvalid)
		must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: "back"}))
		must[api.BlueprintEntry](t)(s.Planning.SetTargetManually(ctx, startTime, ada, b, api.PlanReport{}, store.Override{}))
	})
}

// A file keeps its pinned version of a secret until the planner changes the pin, and the
// value is deleted when nothing refers to it any more.
func TestSecretVersions(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		set := func(value string) {
			must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "key", api.SecretValue{Value: value}))
		}
		pinning := func(parent *api.Blueprint, id string, generation, version int64) *api.Blueprint {
			b := childBlueprint(parent, id, nodes, []string{"p1 placed"})
			b.Nodes[0].Generation, b.Nodes[0].Placements[0].Secrets = generation, map[string]int64{"key": version}
			return b
		}
		publish := func(b *api.Blueprint, more ...resource.Resource) {
			t.Helper()
			d := declarationWithSecret("key")
			d.Generation, d.Resources = b.Nodes[0].Generation, append(d.Resources, more...)
			d.SecretVersions = map[resource.Ref]map[string]int64{"file:/etc/key": b.Nodes[0].Placements[0].Secrets}
			if err := s.Planning.PublishDeclaration(ctx, startTime, api.SystemCaller, nodes[0], b.ID, d); err != nil {
				t.Fatal(err)
			}
		}
		want := func(generation int64, files string, retained int) {
			t.Helper()
			d := must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, nodes[0], 0)).Declaration
			if err := d.ValidateForDelivery(); err != nil || d.SecretVersions != nil {
				t.Errorf("delivered versions %v: %v", d.SecretVersions, err)
			}
			var texts []string
			for _, r := range d.Resources {
				texts = append(texts, must[string](t)(r.File.Text(d.Values)))
			}
			if got, rows := strings.Join(texts, " "), len(rowsOf(t, rawDB(t, s), "secret_versions")); d.Generation != generation || got != files || rows != retained {
				t.Errorf("generation %d has %q with %d earlier values; want %d, %q and %d", d.Generation, got, rows, generation, files, retained)
			}
		}

		set("one")
		set("two")
		_, err := s.Planning.AdvanceTarget(ctx, startTime, ada, pinning(nil, "stale", 1, 1), api.PlanReport{})
		wantCode(t, err, api.CodeConflict)
		b1 := s.mustSetTarget(t, pinning(nil, "b1", 1, 2))
		wantCode(t, s.At(startTime, ada).RemoveSecret(ctx, "key"), api.CodeConflict)
		set("three") // only the blueprint pins version 2
		publish(b1)
		set("four")
		want(1, "two", 1)
		if newest := must[planning.FleetState](t)(s.Planning.NewFleetReader().Read(ctx, startTime)).Secrets["key"]; newest != 4 {
			t.Errorf("the planner sees version %d, want 4", newest)
		}

		b2 := s.mustSetTarget(t, pinning(b1, "b2", 2, 2))
		publish(b2, resource.Resource{File: &resource.File{Path: "/etc/unpinned", Secret: true, Template: "{{secret_key}}"}})
		want(2, "two four", 1)
		set("five")
		want(3, "two five", 1)

		b3 := s.mustSetTarget(t, pinning(b2, "b3", 4, 5))
		want(3, "two five", 1) // only the node pins version 2
		publish(b3)
		want(4, "five", 0)

		set("six")
		b4 := pinning(b3, "b4", 5, 6)
		b4.Rollouts = []api.Rollout{{ID: "r1", Kind: api.RolloutModule, State: api.RolloutProgressing, Module: "web", From: api.Revision{Version: 1, Secrets: map[string]int64{"key": 5}}}}
		publish(s.mustSetTarget(t, b4))
		want(5, "six", 1) // only the rollout refers to version 5
		s.mustSetTarget(t, pinning(b4, "b5", 5, 6))
		want(5, "six", 0)
	})
}

// A module's generated secrets are created once, and never replace an operator's value.
func TestGeneratedSecrets(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		value := func(name string) string { return must[string](t)(s.Secrets.SecretValue(ctx, name)) }
		add := func(template string, deploy bool) error {
			m := module.Module{Name: "app", Place: module.Rule{EachNode: true}, GenerateSecrets: []string{"a", "b", "given"},
				Resources: []resource.Resource{{File: &resource.File{Path: "/etc/key", Secret: true, Template: template}}}}
			_, err := s.At(startTime, ada).AddModule(ctx, api.AddModuleRequest{Module: m, StoreOnly: !deploy, Confirm: []string{"app"}})
			return err
		}
		const all = "{{ secret_a }} {{ secret_b }} {{ secret_given }}"
		must[api.Secret](t)(s.At(startTime, ada).SetSecret(ctx, "given", api.SecretValue{Value: "mine"}))
		wantCode(t, add("{{ secret_a }}", true), api.CodeInvalid)
		wantCode(t, add(all+"{{ secret_typo }}", true), api.CodeInvalid)
		if err := add(all, false); err != nil || value("a") != "" {
			t.Fatalf("a module that is not desired generated a secret, or failed: %v", err)
		}
		if err := add(all, true); err != nil {
			t.Fatal(err)
		}
		first := value("a")
		if raw, err := hex.DecodeString(first); err != nil || len(raw) != 32 || first == value("b") || value("given") != "mine" {
			t.Errorf("a = %q, b = %q, given = %q", first, value("b"), value("given"))
		}
		if err := add(all+"\n", true); err != nil || value("a") != first {
			t.Errorf("a new version changed the secret, or failed: %v", err)
		}
	})
}
