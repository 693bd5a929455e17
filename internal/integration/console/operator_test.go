package console_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/sim/dev"
)

func TestRemoveOperatorDialogListsTheKeysThatItRevokes(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 248, dev.Config{})
	v := f.signIn(f.URL(), "alice", api.Admin)
	f.signIn(f.URL(), "maria", api.Admin)
	token, err := f.admin.Login(t.Context(), api.Login{Name: "maria", Password: testPassword})
	check(t, err)
	maria := client.NewWithTransport(f.URL(), token.Token, f.transport)
	const remove = "/actions/operator-rm?name=maria"
	withoutKey := v.get(remove)
	key, err := maria.CreateKey(t.Context(), api.CreateKeyRequest{Scope: api.ScopeFull})
	check(t, err)

	if v.post(remove, withoutKey.form()).succeeded() {
		t.Fatal("the dialog revoked a key that it had not shown")
	}
	shown := v.get(remove)
	if text := textOf(shown.root); !strings.Contains(text, "will be revoked") || !strings.Contains(text, key.ID) {
		t.Errorf("the dialog does not say that it revokes key %s:\n%s", key.ID, text)
	}
	kept := v.post(remove, shown.form("keep-keys", "true", "preview", "true"))
	if text := textOf(kept.root); strings.Contains(text, "will be revoked") || !strings.Contains(text, "--keep-keys") {
		t.Errorf("the dialog does not keep the keys:\n%s", text)
	}
	if r := v.post(remove, shown.form()); !r.succeeded() {
		t.Fatal(textOf(r.root))
	}
	_, err = maria.WithToken(key.Secret).Nodes(t.Context(), api.NodeFilter{})
	if !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("using the key returned %v, want the code %s", err, api.CodeUnauthenticated)
	}
}
