package fleet

import (
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/fleet/delivery"
	"muster.internal/internal/control/store"
)

func referring(name string) resource.Declaration {
	return resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/etc/key", Secret: true, Template: "{{ secret_" + name + " }}"}}}}
}

// A secret is delivered only to the nodes that refer to it, and cannot be removed while
// any does.
func TestOperatorsSecrets(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		member(t, s, boxNo(1), start)
		node := must[api.Registration](t)(s.Registration(ctx, boxNo(1).uuid)).NodeID
		set := func(name, value string) {
			must[api.Secret](t)(s.SetSecret(ctx, start, ada, name, api.SecretValue{Value: value}))
		}
		hears := func(want string) {
			t.Helper()
			if n := must[delivery.News](t)(s.News(ctx, node, 0)); fmt.Sprint(n.Generation, n.Newer.Values) != want {
				t.Errorf("delivered %d %v, want %s", n.Generation, n.Newer.Values, want)
			}
		}
		for name, value := range map[string]string{"Key": "x", "empty": "", "binary": "\xff", "long": strings.Repeat("x", api.MaxSecret+1)} {
			_, err := s.SetSecret(ctx, start, ada, name, api.SecretValue{Value: value})
			wantCode(t, err, api.CodeInvalid)
		}
		m := motd("")
		m.Resources = referring("other").Resources
		_, err := s.AddModule(ctx, start, ada, m, true)
		wantCode(t, err, api.CodeInvalid)
		_, err = s.Declare(ctx, start, ada, node, referring("key"))
		wantCode(t, err, api.CodeInvalid)

		set("key", "planted1")
		must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, referring("key")))
		set("key", "planted1")
		set("other", "planted3")
		hears("1 map[secret_key:planted1]")
		set("key", "planted2")
		hears("2 map[secret_key:planted2]")
		must[api.ModuleVersion](t)(s.AddModule(ctx, start, ada, m, true))
		all := must[[]api.Secret](t)(s.Secrets(ctx))
		if len(all) != 2 || all[0].Version != 2 || len(all[0].Nodes) != 1 || len(all[1].Modules) != 1 {
			t.Errorf("%+v", all)
		}
		shown := fmt.Sprint(all, must[api.NodeDeclaration](t)(s.Declaration(ctx, node)))
		db := behind(t, s)
		for _, table := range tables {
			shown += fmt.Sprint(rowsOf(t, db, table))
		}
		if strings.Contains(shown, "planted") || strings.Contains(shown, hex.EncodeToString([]byte("planted"))) {
			t.Error("a secret value is readable")
		}

		wantCode(t, s.RemoveSecret(ctx, start, ada, "key"), api.CodeConflict)
		wantCode(t, s.RemoveSecret(ctx, start, ada, "other"), api.CodeConflict)
		must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, referring("other")))
		if err := s.RemoveSecret(ctx, start, ada, "key"); err != nil {
			t.Error(err)
		}
		wantCode(t, s.RemoveSecret(ctx, start, ada, "key"), api.CodeNotFound)
		must[api.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, node, api.ExpungeRequest{Confirm: boxNo(1).uuid, Reason: "stolen"}))
		if all := must[[]api.Secret](t)(s.Secrets(ctx)); len(all[0].Nodes) > 0 {
			t.Errorf("an expunged node is still listed as a user: %+v", all)
		}
		healthy(t, s)
	})
}

// A secret update and a plan never give a node the same generation, whichever comes
// first.
func TestSecretBesideAPlan(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		set := func(value string) {
			must[api.Secret](t)(s.SetSecret(ctx, start, ada, "key", api.SecretValue{Value: value}))
		}
		tell := func(b *api.Blueprint) {
			t.Helper()
			d := referring("key")
			d.Generation, d.Resources[0].File.Path = b.Nodes[0].Generation, "/"+b.ID
			if err := s.Realise(ctx, start, api.SystemCaller, nodes[0], b.ID, d); err != nil {
				t.Fatal(err)
			}
		}
		b1 := s.mustSet(t, child(nil, "b1", nodes))
		tell(b1)
		b2 := child(b1, "b2", nodes)
		b2.Nodes[0].Generation = 2
		set("one")
		_, err := s.SetTarget(ctx, start, ada, b2, api.PlanReport{})
		wantCode(t, err, api.CodeConflict)

		b2.Nodes[0].Generation = 3
		s.mustSet(t, b2)
		set("two")
		tell(b2)
		if n := must[delivery.News](t)(s.News(ctx, nodes[0], 2)); n.Newer.Values["secret_key"] != "two" {
			t.Errorf("%+v", n.Newer)
		}
		unreached := func() int { return len(must[[]api.Secret](t)(s.Secrets(ctx))[0].Unreached) }
		before := unreached()
		must[api.DeliveryFailure](t)(s.RealiseFailed(ctx, start, api.SystemCaller, nodes[0], 4, errors.New("delivery failed")))
		if after := unreached(); before != 0 || after != 1 {
			t.Errorf("%d unreached nodes before the delivery failure and %d after, want 0 and 1", before, after)
		}
	})
}

// After the master key is lost, a secret can be set again and its node declared again.
func TestSecretsAfterAnotherMasterKey(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx, node := t.Context(), twoNodes(t, s)[0]
		for i, value := range []string{"one", "two"} {
			must[api.Secret](t)(s.SetSecret(ctx, start, ada, "key", api.SecretValue{Value: value}))
			must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, referring("key")))
			if n := must[delivery.News](t)(s.News(ctx, node, int64(i))); n.Newer == nil || n.Newer.Values["secret_key"] != value {
				t.Fatalf("delivered %+v", n.Newer)
			}
			s.Vault = must[store.Vault](t)(store.NewVault([]byte(strings.Repeat(value[:1], 32))))
			_, err := s.Declaration(ctx, node)
			wantCode(t, err, api.CodeConflict)
		}
	})
}

func TestABlueprintThatOutlivedItsSecret(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), child(nil, "b1", twoNodes(t, s))
		b.Modules[0].Resources = referring("key").Resources
		must[api.BlueprintTarget](t)(s.SetPlanning(ctx, start, ada, false, "manual change"))
		_, err := s.SetTargetByHand(ctx, start, ada, b, api.PlanReport{})
		wantCode(t, err, api.CodeInvalid)
		must[api.Secret](t)(s.SetSecret(ctx, start, ada, "key", api.SecretValue{Value: "back"}))
		must[api.BlueprintEntry](t)(s.SetTargetByHand(ctx, start, ada, b, api.PlanReport{}))
	})
}
