package store

import (
	"encoding/hex"
	"fmt"
	"strings"
	"testing"

	"muster.internal"
	"muster.internal/resource"
)

func referring(name string) resource.Declaration {
	return resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/etc/key", Secret: true, Template: "{{ secret_" + name + " }}"}}}}
}

// A secret goes to the nodes that refer to it and nowhere else, and stays while any does.
func TestOperatorsSecrets(t *testing.T) {
	engines(t, func(t *testing.T, s *Store) {
		ctx := t.Context()
		site(t, s)
		member(t, s, boxNo(1), start)
		node := must[muster.Registration](t)(s.Registration(ctx, boxNo(1).uuid)).NodeID
		set := func(name, value string) {
			must[muster.Secret](t)(s.SetSecret(ctx, start, ada, name, muster.SecretValue{Value: value}))
		}
		hears := func(want string) {
			t.Helper()
			if n := must[News](t)(s.News(ctx, node, 0)); fmt.Sprint(n.Generation, n.Newer.Values) != want {
				t.Errorf("it hears %d %v, not %s", n.Generation, n.Newer.Values, want)
			}
		}
		for name, value := range map[string]string{"Key": "x", "empty": "", "binary": "\xff", "long": strings.Repeat("x", muster.MaxSecret+1)} {
			_, err := s.SetSecret(ctx, start, ada, name, muster.SecretValue{Value: value})
			wantCode(t, err, muster.CodeInvalid)
		}
		m := motd("")
		m.Resources = referring("other").Resources
		_, err := s.AddModule(ctx, start, ada, m, true)
		wantCode(t, err, muster.CodeInvalid)
		_, err = s.Declare(ctx, start, ada, node, referring("key"))
		wantCode(t, err, muster.CodeInvalid)

		set("key", "planted1")
		must[muster.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, referring("key")))
		set("key", "planted1")
		set("other", "planted3")
		hears("1 map[secret_key:planted1]")
		set("key", "planted2")
		hears("2 map[secret_key:planted2]")
		must[muster.ModuleVersion](t)(s.AddModule(ctx, start, ada, m, true))
		all := must[[]muster.Secret](t)(s.Secrets(ctx))
		if len(all) != 2 || all[0].Version != 2 || len(all[0].Nodes) != 1 || len(all[1].Modules) != 1 {
			t.Errorf("%+v", all)
		}
		shown := fmt.Sprint(all, must[muster.NodeDeclaration](t)(s.Declaration(ctx, node)))
		db := behind(t, s)
		for _, table := range tables {
			shown += fmt.Sprint(rowsOf(t, db, table))
		}
		if strings.Contains(shown, "planted") || strings.Contains(shown, hex.EncodeToString([]byte("planted"))) {
			t.Error("a value can be read")
		}

		wantCode(t, s.RemoveSecret(ctx, start, ada, "key"), muster.CodeConflict)
		wantCode(t, s.RemoveSecret(ctx, start, ada, "other"), muster.CodeConflict)
		must[muster.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, referring("other")))
		if err := s.RemoveSecret(ctx, start, ada, "key"); err != nil {
			t.Error(err)
		}
		wantCode(t, s.RemoveSecret(ctx, start, ada, "key"), muster.CodeNotFound)
		must[muster.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, node, muster.Expunge{Confirm: boxNo(1).uuid, Reason: "stolen"}))
		if all := must[[]muster.Secret](t)(s.Secrets(ctx)); len(all[0].Nodes) > 0 {
			t.Errorf("an expunged node holds it: %+v", all)
		}
		healthy(t, s)
	})
}

// A secret's next value and a plan never give a node the same generation, whichever
// is first.
func TestSecretBesideAPlan(t *testing.T) {
	engines(t, func(t *testing.T, s *Store) {
		ctx, nodes := t.Context(), twoNodes(t, s)
		set := func(value string) {
			must[muster.Secret](t)(s.SetSecret(ctx, start, ada, "key", muster.SecretValue{Value: value}))
		}
		tell := func(b *muster.Blueprint) {
			t.Helper()
			d := referring("key")
			d.Generation, d.Resources[0].File.Path = b.Nodes[0].Generation, "/"+b.ID
			if err := s.Realise(ctx, start, muster.Clock, nodes[0], b.ID, d); err != nil {
				t.Fatal(err)
			}
		}
		b1 := s.mustSet(t, child(nil, "b1", nodes))
		tell(b1)
		b2 := child(b1, "b2", nodes)
		b2.Nodes[0].Generation = 2
		set("one")
		_, err := s.SetTarget(ctx, start, ada, b2, muster.PlanReport{})
		wantCode(t, err, muster.CodeConflict)

		b2.Nodes[0].Generation = 3
		s.mustSet(t, b2)
		set("two")
		tell(b2)
		if n := must[News](t)(s.News(ctx, nodes[0], 2)); n.Newer.Values["secret_key"] != "two" {
			t.Errorf("%+v", n.Newer)
		}
		unreached := func() int { return len(must[[]muster.Secret](t)(s.Secrets(ctx))[0].Unreached) }
		before := unreached()
		must[muster.Untold](t)(s.RealiseFailed(ctx, start, muster.Clock, nodes[0], 4, errLost))
		if after := unreached(); before != 0 || after != 1 {
			t.Errorf("%d are unreached, and %d once one cannot be told", before, after)
		}
	})
}

// After the master key was lost a secret can be set, and its node be declared, again.
func TestSecretsAfterAnotherMasterKey(t *testing.T) {
	engines(t, func(t *testing.T, s *Store) {
		ctx, node := t.Context(), twoNodes(t, s)[0]
		for i, value := range []string{"one", "two"} {
			must[muster.Secret](t)(s.SetSecret(ctx, start, ada, "key", muster.SecretValue{Value: value}))
			must[muster.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, referring("key")))
			if n := must[News](t)(s.News(ctx, node, int64(i))); n.Newer == nil || n.Newer.Values["secret_key"] != value {
				t.Fatalf("it hears %+v", n.Newer)
			}
			s.vault = must[vault](t)(newVault([]byte(strings.Repeat(value[:1], 32))))
			_, err := s.Declaration(ctx, node)
			wantCode(t, err, muster.CodeConflict)
		}
	})
}

func TestABlueprintThatOutlivedItsSecret(t *testing.T) {
	engines(t, func(t *testing.T, s *Store) {
		ctx, b := t.Context(), child(nil, "b1", twoNodes(t, s))
		b.Modules[0].Resources = referring("key").Resources
		must[muster.BlueprintTarget](t)(s.SetPlanning(ctx, start, ada, false, "by hand"))
		_, err := s.SetTargetByHand(ctx, start, ada, b, muster.PlanReport{})
		wantCode(t, err, muster.CodeInvalid)
		must[muster.Secret](t)(s.SetSecret(ctx, start, ada, "key", muster.SecretValue{Value: "back"}))
		must[muster.BlueprintEntry](t)(s.SetTargetByHand(ctx, start, ada, b, muster.PlanReport{}))
	})
}
