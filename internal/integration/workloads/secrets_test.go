package workloads_test

import (
	"encoding/hex"
	"errors"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
)

// A secret update and a plan never give a node the same generation, whichever comes
// first.
func TestSecretUpdateDuringPendingPlan(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, nodes := t.Context(), TwoNodes(t, s)
		set := func(value string) {
			Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "key", api.SecretValue{Value: value}))
		}
		publish := func(b *api.Blueprint) {
			t.Helper()
			d := DeclarationWithSecret("key")
			d.Generation, d.Resources[0].File.Path = b.Nodes[0].Generation, "/"+b.ID
			if err := s.Planning.PublishDeclaration(ctx, StartTime, api.SystemCaller, nodes[0], b.ID, d); err != nil {
				t.Fatal(err)
			}
		}
		b1 := s.MustSetTarget(t, ChildBlueprint(nil, "b1", nodes))
		publish(b1)
		b2 := ChildBlueprint(b1, "b2", nodes)
		b2.Nodes[0].Generation = 2
		set("one")
		_, err := s.Planning.AdvanceTarget(ctx, StartTime, Ada, b2, api.PlanReport{}, time.Time{})
		WantCode(t, err, api.CodeConflict)

		b2.Nodes[0].Generation = 3
		s.MustSetTarget(t, b2)
		set("two")
		publish(b2)
		if n := Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, nodes[0], 2)); n.Declaration.Values["secret_key"] != "two" {
			t.Errorf("%+v", n.Declaration)
		}
		unreached := func() int {
			return len(Must[[]api.Secret](t)(api.All(ctx, s.Secrets.Secrets, api.SecretFilter{}))[0].Unreached)
		}
		before := unreached()
		Must[api.DeliveryFailure](t)(s.Planning.RecordDeliveryFailure(ctx, StartTime, api.SystemCaller, nodes[0], 4, errors.New("delivery failed")))
		if after := unreached(); before != 0 || after != 1 {
			t.Errorf("%d unreached nodes before the delivery failure and %d after, want 0 and 1", before, after)
		}
	})
}

// After the master key is lost, a secret can be set again and its node declared again.
func TestSecretsAfterMasterKeyLoss(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, node := t.Context(), TwoNodes(t, s)[0]
		for i, value := range []string{"one", "two"} {
			Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "key", api.SecretValue{Value: value}))
			Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, DeclarationWithSecret("key")))
			if n := Must[delivery.PendingUpdates](t)(s.Delivery.PendingUpdates(ctx, node, int64(i))); n.Declaration == nil || n.Declaration.Values["secret_key"] != value {
				t.Fatalf("delivered %+v", n.Declaration)
			}
			key := []byte(strings.Repeat(value[:1], 32))
			s.Vault = Must[*store.Vault](t)(store.NewVault(key))
			ExecSQL(t, s, "UPDATE master_key SET fingerprint = '"+store.MasterKeyFingerprint(key)+"'")
			_, err := s.Delivery.LoadDeclaration(ctx, node)
			WantCode(t, err, api.CodeConflict)
		}
	})
}

func TestRestoredBlueprintRequiresItsSecrets(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), ChildBlueprint(nil, "b1", TwoNodes(t, s))
		b.Modules[0].Resources = DeclarationWithSecret("key").Resources
		Must[api.BlueprintTarget](t)(s.At(StartTime, Ada).SetPlanning(ctx, api.PlanningChange{Planning: false, Reason: "manual change"}))
		_, err := s.Planning.SetTargetManually(ctx, StartTime, Ada, b, api.PlanReport{}, planning.Override{})
		WantCode(t, err, api.CodeInvalid)
		Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "key", api.SecretValue{Value: "back"}))
		Must[api.BlueprintEntry](t)(s.Planning.SetTargetManually(ctx, StartTime, Ada, b, api.PlanReport{}, planning.Override{}))
	})
}

// A module's generated secrets are created once, and never replace an operator's value.
func TestGeneratedSecrets(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		value := func(name string) string { return Must[string](t)(s.Secrets.SecretValue(ctx, name)) }
		add := func(template string, deploy bool) error {
			m := module.Module{Name: "app", Place: module.Rule{EachNode: true}, GenerateSecrets: []string{"a", "b", "given"},
				Resources: []resource.Resource{{File: &resource.File{Path: "/etc/key", Secret: true, Template: template}}}}
			_, err := s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: m, StoreOnly: !deploy, Confirm: []string{"app"}})
			return err
		}
		const all = "{{ secret_a }} {{ secret_b }} {{ secret_given }}"
		Must[api.Secret](t)(s.At(StartTime, Ada).SetSecret(ctx, "given", api.SecretValue{Value: "mine"}))
		WantCode(t, add("{{ secret_a }}", true), api.CodeInvalid)
		WantCode(t, add(all+"{{ secret_typo }}", true), api.CodeInvalid)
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
