package control_test

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/credential"
)

type refusalDetail struct {
	Source, Request, Reason, Claimed string
	Code                             api.Code
	Count                            int
}

// nextRefusal waits for the first refusal of an operation after position seq.
func (p *testServer) nextRefusal(seq int64, operation string) (e api.AuditEntry, d refusalDetail) {
	p.Helper()
	page, err := p.admin.Audit(p.Context(), api.AuditFilter{Paging: api.AfterSeq(seq), Subject: "request/" + operation, Wait: time.Minute})
	if p.ok(err); len(page.Items) == 0 {
		p.Fatalf("no refusal of %s after entry %d", operation, seq)
	}
	e = page.Items[0]
	p.ok(json.Unmarshal(e.Detail, &d))
	p.checkNoSecrets("the audit entry", fmt.Sprintf("%s %s %s", e.Actor, e.Subject, e.Detail))
	return e, d
}

func errorOf[T any](_ T, err error) error { return err }

func TestRefusalsAreAudited(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		live, gone := p.newAgent(1), p.newAgent(2)
		p.ok(errorOf(p.admin.ExpungeNode(ctx, gone.node, api.ExpungeRequest{Confirm: gone.uuid, Reason: "stolen"})))
		newKey := func() api.CreatedKey {
			k := must(p, func(ctx context.Context) (api.CreatedKey, error) {
				return p.admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull})
			})
			p.addSecrets(k.Secret[len(k.Secret)-43:])
			return k
		}
		key, revoked := newKey(), newKey()
		full := p.anonymous.WithToken(key.Secret)
		p.ok(p.admin.RevokeKey(ctx, revoked.ID))
		p.addSecrets("planted-password")
		hook := p.addWebhook("all", 204)

		for _, c := range []struct {
			name, operation, actor, claimed, reason string
			call                                    func() error
		}{
			{"a wrong password", "login", "anonymous", "operator:admin", "password is wrong", func() error {
				return errorOf(p.anonymous.Login(ctx, api.Login{Name: "admin", Password: "planted-password"}))
			}},
			{"a password as the name", "login", "anonymous", "", "password is wrong", func() error {
				return errorOf(p.anonymous.Login(ctx, api.Login{Name: "planted-password", Password: "admin"}))
			}},
			{"a password as the key", "list-keys", "anonymous", "", "is unknown", func() error {
				return errorOf(p.anonymous.WithToken("planted-password").Keys(ctx, api.KeyFilter{}))
			}},
			{"no credentials", "revoke-key", "anonymous", "", "authentication required", func() error { return p.anonymous.RevokeKey(ctx, "planted-password") }},
			{"a revoked key", "list-keys", "anonymous", "key:" + revoked.ID, "was revoked", func() error {
				return errorOf(p.anonymous.WithToken(revoked.Secret).Keys(ctx, api.KeyFilter{}))
			}},
			{"setup approved by a key", "approve-setup", "key:" + key.ID, "", "requires setup_approve", func() error {
				return errorOf(full.ApproveSetup(ctx, live.uuid, api.SetupApproval{}))
			}},
			{"a key in the path", "revoke-key", "key:" + key.ID, "", "requires key_manage", func() error { return full.RevokeKey(ctx, key.Secret) }},
			{"deleting a live machine", "delete-registration", "operator:admin", "", "", func() error { return p.admin.DeleteRegistration(ctx, live.uuid) }},
			{"expunging with another serial number", "expunge-node", "operator:admin", "", "not the serial number", func() error {
				return errorOf(p.admin.ExpungeNode(ctx, live.node, api.ExpungeRequest{Confirm: "SN-0002", Reason: "stolen"}))
			}},
			{"a node that reads keys", "list-keys", "node:" + live.node, "", "requires key_read", func() error { return errorOf(live.c.Keys(ctx, api.KeyFilter{})) }},
			{"an expunged node", "link-next", "node:" + gone.node, "", "was expunged", func() error { return errorOf(gone.c.LinkNext(ctx, api.LinkPoll{Capability: api.Capability})) }},
			{"its agent key", "refresh", "key:" + credential.KeyID(gone.key), "", "was expunged", func() error {
				return errorOf(p.anonymous.WithToken(gone.key).Refresh(ctx, api.RefreshRequest{}))
			}},
		} {
			// Each entry takes a tick to appear, so the checks wait until all calls are made.
			problem, refused := c.call().(*api.Problem)
			if !refused {
				p.Fatalf("%s was not refused", c.name)
			}
			defer func() {
				for after := int64(0); ; {
					e, d := p.nextRefusal(after, c.operation)
					if after = e.Seq; e.Actor == c.actor && d.Claimed == c.claimed {
						if e.Action != "refused" || d.Code != problem.Code || d.Source != "127.0.0.1" || d.Count != 1 || d.Reason == "" || !strings.Contains(d.Reason, c.reason) {
							p.Errorf("%s: %s %s", c.name, e.Action, e.Detail)
						}
						return
					}
				}
			}()
		}

		// A webhook receives a change that follows the refusals, but none of them.
		e, _ := p.nextRefusal(0, "refresh")
		newKey()
		for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
			_, payloads := hook.received()
			if slices.ContainsFunc(payloads, func(w api.WebhookPayload) bool { return api.IsRefusalSubject(w.Data.Subject) }) || time.Now().After(deadline) {
				p.Fatalf("the webhook received %+v", payloads)
			}
			if slices.ContainsFunc(payloads, func(w api.WebhookPayload) bool { return w.Data.ID > e.Seq && w.Type == "key.create_key" }) {
				break
			}
		}
	})
}

func TestRepeatedRefusalsAreCounted(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	refuse := func(n int) {
		for range n {
			p.wantProblem(errorOf(p.full.CreateKey(p.Context(), api.CreateKeyRequest{Scope: api.ScopeFull})), api.CodeForbidden)
		}
	}
	refuse(1)
	first, _ := p.nextRefusal(0, "create-key")
	refuse(30)
	p.advance(time.Minute)
	second, d := p.nextRefusal(first.Seq, "create-key")
	if d.Count != 30 {
		t.Errorf("after the interval: %s", second.Detail)
	}
	refuse(4)
	p.ok(p.c.Close())
	p.start()
	p.admin = p.anonymous.WithToken(must(p, func(ctx context.Context) (api.Token, error) { return p.anonymous.Login(ctx, p.firstLogin) }).Token)
	if third, d := p.nextRefusal(second.Seq, "create-key"); d.Count != 4 {
		t.Errorf("after a shutdown: %s", third.Detail)
	}
}
