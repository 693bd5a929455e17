package control_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

const (
	stolenSSHKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f stolen"
	keptSSHKey   = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIBEBAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f kept"
)

// lostChange returns the newest lost change with an action.
func (p *testServer) lostChange(action string) api.LostChange {
	p.Helper()
	for _, c := range slices.Backward(p.recovery().LostChanges) {
		if c.Action == action {
			return c
		}
	}
	p.Fatalf("no lost change has the action %s", action)
	return api.LostChange{}
}

func TestRestoreRepeatsEveryKindOfRevocation(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		h := p.newAgent(1)
		setPolicyKeys := func(keys ...string) {
			policy := must(p, p.admin.BootPolicy)
			policy.SSHKeys = keys
			p.ok(errorOf(p.admin.SetBootPolicy(ctx, policy)))
		}
		setPolicyKeys(stolenSSHKey, keptSSHKey)
		p.ok(errorOf(p.admin.AllowKeyHolder(ctx, h.node)))
		p.ok(errorOf(p.admin.AddWebhook(ctx, api.AddWebhookRequest{Name: "vendor", URL: "https://192.0.2.99/hook", Kinds: []string{"image"}})))
		p.ok(errorOf(p.admin.SetRootPassword(ctx, h.uuid, api.RootPassword{Password: "a leaked password"})))
		p.ok(errorOf(p.admin.SetSecret(ctx, "token", api.SecretValue{Value: "a leaked token"})))
		var restore func()
		p.whileStopped(func() { restore = p.copyDatabase() })

		setPolicyKeys(keptSSHKey)
		p.ok(errorOf(p.admin.DenyKeyHolder(ctx, h.node)))
		p.ok(p.admin.RemoveWebhook(ctx, "vendor"))
		p.ok(p.admin.ClearRootPassword(ctx, h.uuid))
		p.ok(errorOf(p.admin.SetSecret(ctx, "token", api.SecretValue{Value: "a new token"})))
		p.createKey()

		for round := range 2 { // the second restore loses what the first one repeated
			p.whileStopped(restore)
			if r := p.recovery(); r.RevocationsUnknown || !strings.Contains(r.Warning(), "could not repeat") {
				p.Errorf("round %d: the warning is %q", round, r.Warning())
			}
			if round == 0 {
				for action, want := range map[string]api.RevocationState{"create_key": "", "set_secret": api.RevocationNotRepeated,
					"set_policy": api.RevocationRepeated, "deny_replica": api.RevocationRepeated, "remove": api.RevocationRepeated} {
					if got := p.lostChange(action); got.Revocation != want {
						p.Errorf("%s: repeated is %q, want %q", action, got.Repeated(), want)
					}
				}
			}
			p.ok(p.admin.ResumeFromRecovery(ctx))
			if keys := must(p, p.admin.BootPolicy).SSHKeys; !slices.Equal(keys, []string{keptSSHKey}) {
				p.Errorf("round %d: root's keys are %q", round, keys)
			}
			if state := p.keyHolder(h.node).State; state == api.HolderAllowed {
				p.Errorf("round %d: the node may fetch the master key", round)
			}
			if hooks := must(p, p.admin.Webhooks); len(hooks) > 0 {
				p.Errorf("round %d: the webhook is back", round)
			}
			if p.registration(h.uuid).RootPassword != nil {
				p.Errorf("round %d: the root password is back", round)
			}
		}
	})
}

func TestRevocationsAreUnknownWithoutTheJournal(t *testing.T) {
	for name, damage := range map[string]func(p *testServer){
		"no journal": func(p *testServer) { p.forgetHistory() },
		"a journal that starts too late": func(p *testServer) {
			p.ok(os.WriteFile(filepath.Join(p.dir, "history", "start"), []byte("1000"), 0o600))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := newTestServer(t, "")
			key := p.createKey()
			var restore func()
			p.whileStopped(func() { restore = p.copyDatabase() })
			p.ok(p.admin.RevokeKey(t.Context(), key.ID))
			p.whileStopped(func() { restore(); p.enterRecovery(); damage(p) })
			if r := p.recovery(); !r.RevocationsUnknown || !strings.Contains(r.Warning(), "revocations are unknown") {
				t.Errorf("%+v", r)
			}
		})
	}
}

func TestRestoreRevivesNoAccount(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		h := p.newAgent(1)
		declare := func(motd, keys, more string) api.LinkResponse {
			const format = `"resources": [{"user": {"name": %q, "ssh_keys": [%s]}}, {"file": {"path": "/%[1]s", "content": %[3]q}}%s]}`
			m, err := module.Parse("ssh", fmt.Appendf(nil, `{"module": "ssh", "version": 1, "place": {"each_node": true}, `+format, "ada", keys, motd, ""))
			p.ok(err)
			m.Version = 0 // the next one
			p.ok(errorOf(p.admin.AddModule(ctx, api.AddModuleRequest{Module: m})))
			var own resource.Declaration
			p.ok(own.UnmarshalJSON(fmt.Appendf(nil, "{"+format, "eve", keys, motd, more)))
			p.ok(errorOf(p.admin.Declare(ctx, h.node, own)))
			return h.mustPoll(p, 0)
		}
		declare("old", fmt.Sprintf("%q, %q", stolenSSHKey, keptSSHKey), `, {"user": {"name": "bob"}}`)
		var restore func()
		p.whileStopped(func() { restore = p.copyDatabase() }, h)
		has := declare("new", fmt.Sprintf("%q", keptSSHKey), "")
		p.advance(time.Minute)

		p.whileStopped(restore, h)
		p.wantUnavailable(h.pollBusy(p, has.Generation, has.Checkpoint), api.TypeHeld)
		p.ok(p.admin.ResumeFromRecovery(ctx))
		p.ok(p.admin.AcceptRollback(ctx, api.AcceptRollbackRequest{Nodes: []string{h.node}}))
		d := h.mustPoll(p, has.Generation).Declaration
		versions, err := p.admin.ModuleVersions(ctx, api.ModuleVersionFilter{Module: "ssh"})
		p.ok(err)
		newest := versions.Items[0]
		if !newest.Desired {
			p.Errorf("version %d of the module is not desired", newest.Version)
		}
		for _, u := range []*resource.User{newest.Document.Resources[0].User, d.Find("user:eve").User} {
			if !slices.Equal(u.SSHKeys, []string{keptSSHKey}) {
				p.Errorf("%s has the keys %q", u.Name, u.SSHKeys)
			}
		}
		if d.Find("user:bob") != nil || d.Find("file:/eve").File.Content != "old" {
			p.Errorf("want the old file and no account bob, got %v", d.Digests())
		}
	})
}

func TestDemotionEndsOpenStreams(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx, h := p.Context(), newLogAgent(p)
		login := api.Login{Name: "bob", Password: "bob's long password"}
		p.ok(errorOf(p.admin.CreateOperator(ctx, api.CreateOperatorRequest{Name: login.Name, Role: api.Admin, Password: login.Password})))
		token, err := p.anonymous.Login(ctx, login)
		p.ok(err)
		r := h.openLog(p, p.anonymous.WithToken(token.Token))
		p.ok(errorOf(p.admin.ChangeOperator(ctx, login.Name, api.OperatorChange{Role: api.Viewer})))
		p.wantProblem(<-r.result, api.CodeForbidden)
	})
}
