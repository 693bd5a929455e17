package control_test

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control/httpapi"
)

var readOnlyKey = api.CreateKeyRequest{Scope: api.ScopeReadOnly, Comment: "counted"}

// wantCreatedKeys checks how many times readOnlyKey was executed.
func (p *testServer) wantCreatedKeys(want int) {
	p.Helper()
	keys, err := api.All(p.Context(), p.admin.Keys, api.KeyFilter{})
	p.ok(err)
	if got := len(slices.DeleteFunc(keys, func(k api.APIKey) bool { return k.Comment != readOnlyKey.Comment })); got != want {
		p.Errorf("%d keys were created, want %d", got, want)
	}
}

func TestIdempotencyKeyReplaysResponse(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := api.WithIdempotencyKey(p.Context(), `a "planted" key`)
		_, err := p.admin.CreateKey(ctx, api.CreateKeyRequest{Scope: "unknown"})
		p.wantProblem(err, api.CodeInvalid) // does not use the key
		first, err := p.admin.CreateKey(ctx, readOnlyKey)
		p.ok(err)
		p.addSecrets(first.Secret, "planted")

		p.restartAndLogin()
		head := p.auditHead()
		if again, err := p.admin.CreateKey(ctx, readOnlyKey); err != nil || again.Secret != first.Secret {
			p.Errorf("the retry returned key %s, %v; want %s", again.ID, err, first.ID)
		}
		_, otherBody := p.admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull})
		for _, err := range []error{otherBody, p.admin.RevokeKey(ctx, first.ID)} {
			if problem := p.wantProblem(err, api.CodeInvalid); problem.Type != api.TypeIdempotencyKeyReused || problem.Status != http.StatusUnprocessableEntity {
				p.Errorf("a different request: %+v", problem)
			}
		}
		if p.auditHead() != head {
			p.Error("a request with a used key changed something")
		}
		p.walkStateFiles(p.checkNoSecrets)

		// Another caller's key is separate, and neither kind of dry run uses it.
		other := p.newKeyClient(api.ScopeFull)
		_, err = other.SetSecret(p.Context(), "smtp", api.SecretValue{Value: "v"})
		p.ok(err)
		if err := other.RemoveSecret(api.WithDryRun(ctx), "smtp"); !errors.Is(err, api.ErrDryRun) {
			p.Errorf("dry run: %v", err)
		}
		_, err = other.ImportMachines(ctx, api.MachineImport{DryRun: true, Rows: []api.ExpectedRow{{Serial: "ABC123"}}})
		p.ok(err)
		p.wantProblem(other.RemoveSecret(ctx, "absent"), api.CodeNotFound)
		p.ok(other.RemoveSecret(ctx, "smtp"))
		p.ok(other.RemoveSecret(ctx, "smtp")) // replayed; it would be "not found"

		p.advance(api.IdempotencyTTL)
		p.login()
		for range 2 {
			_, err = p.admin.CreateKey(ctx, readOnlyKey)
			p.ok(err)
		}
		p.wantCreatedKeys(2)
	})
}

func TestConcurrentDuplicatesExecuteOnce(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		clients := []*client.Client{p.admin}
		if p.store != "" {
			clients = append(clients, p.replica().admin)
		}
		const rounds = 5
		for round := range rounds {
			ctx := api.WithIdempotencyKey(p.Context(), strings.Repeat("k", round+1))
			secrets := make([]string, 8)
			var wg sync.WaitGroup
			for i := range secrets {
				wg.Go(func() {
					k, err := clients[i%len(clients)].CreateKey(ctx, readOnlyKey)
					if secrets[i] = k.Secret; err != nil {
						p.Error(err)
					}
				})
			}
			wg.Wait()
			if n := len(slices.Compact(secrets)); n != 1 {
				p.Errorf("duplicates received %d different responses", n)
			}
		}
		p.wantCreatedKeys(rounds)
	})
}

// TestIdempotencyKeyIsRecordedWithChange interrupts a request at the two points where a
// duplicate can overtake it.
func TestIdempotencyKeyIsRecordedWithChange(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		admin := api.Caller{Operator: "admin", Role: api.Admin}
		create := func(ctx context.Context) httpapi.Response {
			k, err := p.c.As(admin).CreateKey(ctx, readOnlyKey)
			if err != nil {
				return httpapi.Response{Status: http.StatusConflict}
			}
			return httpapi.Response{Status: http.StatusCreated, Body: []byte(k.ID)}
		}

		// The duplicate commits after the original has looked the key up.
		request := httpapi.IdempotentRequest{Caller: admin, Key: "overtaken"}
		var duplicate httpapi.Response
		original, replayed, err := p.c.ExecuteOnce(p.Context(), request, func(ctx context.Context) httpapi.Response {
			duplicate, _, _ = p.c.ExecuteOnce(p.Context(), request, create)
			return create(ctx)
		})
		if err != nil || !replayed || original.Status != http.StatusCreated || string(original.Body) != string(duplicate.Body) {
			p.Errorf("the original got %+v (replayed: %v, error: %v), and its duplicate %+v", original, replayed, err, duplicate)
		}
		p.wantCreatedKeys(1)

		// The control plane stops between the commit and saving the response.
		request.Key = "interrupted"
		_, _, err = p.c.ExecuteOnce(p.Context(), request, func(ctx context.Context) httpapi.Response {
			defer p.c.Close()
			return create(ctx)
		})
		p.ok(err)
		p.restartAndLogin()
		_, _, err = p.c.ExecuteOnce(p.Context(), request, create)
		if problem := p.wantProblem(err, api.CodeConflict); problem.Type != api.TypeAlreadyApplied {
			p.Errorf("after a crash: %+v", problem)
		}
		p.wantCreatedKeys(2)
	})
}
