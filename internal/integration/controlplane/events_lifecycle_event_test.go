package controlplane_test

import (
	"context"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

// The API accepts exactly the operator events of the lifecycle tables.
func TestOperatorEvents(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	key := MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
		return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull})
	}).Secret
	const unknownUUID, nic = "4c4c4544-0000-4000-8000-00000000dead", "52:54:00:77:de:ad"
	for _, c := range []struct {
		on   lifecycle.Subject
		path string
		own  map[string][3]string // method, path and body of verbs that are not POST .../VERB
	}{
		{lifecycle.Registrations, "/v1/registrations/" + unknownUUID, map[string][3]string{
			"approve":       {"POST", "/v1/approval-codes/approve", `{"code":"000-000"}`},
			"approve-setup": {"POST", "/v1/registrations/" + unknownUUID + "/approve-setup", `{"plan":"","confirm":""}`},
			"delete":        {"DELETE", "/v1/registrations/" + unknownUUID, ""}}},
		{lifecycle.BootRecords, "/v1/boot-records/" + nic, map[string][3]string{
			"set": {"PATCH", "/v1/boot-records/" + nic, `{"mode":"normal"}`}}},
	} {
		verbs := map[string]bool{}
		for _, i := range lifecycle.Help(c.on) {
			verbs[i.Verb] = true
			ask, own := c.own[i.Verb]
			if !own {
				ask = [3]string{"POST", c.path + "/" + i.Verb, ""}
			}
			status, problem := p.RawRequest(ask[0], ask[1], key, ask[2])
			if status == 405 || strings.Contains(problem.Detail, "has no operator event") || strings.Contains(problem.Detail, "no such route") {
				t.Errorf("%s %s: %d %s", ask[0], ask[1], status, problem.Detail)
			}
		}
		for _, i := range lifecycle.Events() {
			verb := strings.ReplaceAll(string(i.Event), "_", "-")
			if i.Subject == c.on && !verbs[verb] {
				if status, problem := p.RawRequest("POST", c.path+"/"+verb, key, ""); status != 404 || !strings.Contains(problem.Detail, "has no operator event") {
					t.Errorf("%s is not an operator event, but the response is %d %s", verb, status, problem.Detail)
				}
			}
		}
	}
}
