package host

import (
	"encoding/json"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
)

// A module's secret, and its next value, reach the file. Neither appears in any output
// or API response.
func TestSecretWithControlPlane(t *testing.T) {
	t.Parallel()
	p, b, ctx := newRealPlane(t, nil), newTestHost(t), t.Context()
	id := p.enrollNode(b)
	shown := ""
	show := func(v any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		text, _ := json.Marshal(v)
		shown += string(text)
	}
	show(p.Admin.SetSecret(ctx, "word", api.SecretValue{Value: "planted {{ one }}"}))
	m, err := module.ParseDraft("test", []byte(b.expand(`
module: motd
place: {pinned: [`+id+`]}
resources: [{file: {path: DIR/motd, template: "{{ secret_word }}", secret: true, OWNED}}]`)))
	show(m, err)
	show(p.Admin.AddModule(ctx, api.AddModuleRequest{Module: m}))
	r := b.start(nil)
	r.waitUntil(t, "it is there", func() bool { return b.motd() == "planted {{ one }}" })
	show(p.Admin.SetSecret(ctx, "word", api.SecretValue{Value: "planted two"}))
	r.waitUntil(t, "it has changed", func() bool { return b.motd() == "planted two" })
	show(p.Admin.Declaration(ctx, id))
	show(p.Admin.NodeReport(ctx, id))
	show(p.Admin.NodeOwned(ctx, id))
	show(p.Admin.Blueprint(ctx, "target"))
	show(api.All(ctx, p.Admin.Audit, api.AuditFilter{}))
	if _, output := r.stop(); strings.Contains(shown+output, "planted") {
		t.Errorf("the secret leaked in %s\n%s", shown, output)
	}
}
