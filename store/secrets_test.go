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
