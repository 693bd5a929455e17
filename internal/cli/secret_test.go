package cli

import (
	"context"
	"strings"
	"testing"

	"muster.internal/api"
)

func (m *fakeFleet) SetSecret(_ context.Context, name string, v api.SecretValue) (api.Secret, error) {
	m.secrets = []api.Secret{{Name: name, Version: 1, SetAt: noon, SetBy: "operator:admin", Nodes: []string{"n1"}, Modules: []string{"mail"}}}
	return m.secrets[0], v.Validate(name)
}

func (m *fakeFleet) Secrets(context.Context, api.SecretFilter) (api.Page[api.Secret], error) {
	return api.Page[api.Secret]{Items: m.secrets}, nil
}

func (m *fakeFleet) RemoveSecret(_ context.Context, name string) error {
	m.secrets = nil
	return nil
}

func TestSecretValue(t *testing.T) {
	var a app
	for in, want := range map[string]string{"a": "a", " a \n": " a ", "a\r\n": "a", "a\nb\n": "a\nb\n"} {
		a.stdin = strings.NewReader(in)
		if got, err := a.readSecretValue(t.Context(), "key", ""); got != want || err != nil {
			t.Errorf("%q was read as %q, %v", in, got, err)
		}
	}
	a.interactive, a.readSecret = true, func(string) (string, error) { return "unseen", nil }
	if got, err := a.readSecretValue(t.Context(), "key", ""); got != "unseen" || err != nil {
		t.Errorf("on a terminal: %q, %v", got, err)
	}
}

// A new value reaches a service that it restarts only through the planner.
func TestRotatedSecretWaitsForRollout(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 1)
	f.addNode("SIM00001", "web1")
	f.expect(exitOK, "one", "secret set password")
	f.succeed("module add --wait --timeout 2m " + f.writeFile("mailer.yaml", `
module: mailer
place: {each_node: true}
resources:
  - file: {path: /etc/password, template: "{{ secret_password }}", secret: true}
  - service: {name: mailer, restart_on: ["file:/etc/password"]}
`))
	f.succeed("blueprint disable --reason test")
	f.expect(exitOK, "two", "secret set password", "keep the previous value until their rollout")
	f.succeed("node declaration web1 -o json", `"generation": 1,`, `"password": 1`)
	f.succeed("blueprint enable")
	f.eventually("node declaration web1 -o json", `"password": 2`)
}
