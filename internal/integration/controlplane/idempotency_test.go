package controlplane_test

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/httpapi"
)

var readOnlyKey = api.CreateKeyRequest{Scope: api.ScopeReadOnly, Comment: "counted"}

// wantCreatedKeys checks how many times readOnlyKey was executed.
func wantCreatedKeys(p *Server, want int) {
	p.Helper()
	keys, err := api.All(p.Context(), p.Admin.Keys, api.KeyFilter{})
	p.OK(err)
	if got := len(slices.DeleteFunc(keys, func(k api.APIKey) bool { return k.Comment != readOnlyKey.Comment })); got != want {
		p.Errorf("%d keys were created, want %d", got, want)
	}
}

func TestIdempotencyKeyReplaysResponse(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := api.WithIdempotencyKey(p.Context(), `a "planted" key`)
		_, err := p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: "unknown"})
		p.WantProblem(err, api.CodeInvalid) // does not use the key
		first, err := p.Admin.CreateKey(ctx, readOnlyKey)
		p.OK(err)
		p.AddSecrets(first.Secret, "planted")

		p.RestartAndLogin()
		head := p.AuditHead()
		if again, err := p.Admin.CreateKey(ctx, readOnlyKey); err != nil || again.Secret != first.Secret {
			p.Errorf("the retry returned key %s, %v; want %s", again.ID, err, first.ID)
		}
		_, otherBody := p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull})
		for _, err := range []error{otherBody, p.Admin.RevokeKey(ctx, first.ID)} {
			if problem := p.WantProblem(err, api.CodeInvalid); problem.Type != api.TypeIdempotencyKeyReused || problem.Status != http.StatusUnprocessableEntity {
				p.Errorf("a different request: %+v", problem)
			}
		}
		if p.AuditHead() != head {
			p.Error("a request with a used key changed something")
		}
		p.WalkStateFiles(p.CheckNoSecrets)

		// Another caller's key is separate, and neither kind of dry run uses it.
		other := p.NewKeyClient(api.ScopeFull)
		_, err = other.SetSecret(p.Context(), "smtp", api.SecretValue{Value: "v"})
		p.OK(err)
		if err := other.RemoveSecret(api.WithDryRun(ctx), "smtp"); !errors.Is(err, api.ErrDryRun) {
			p.Errorf("dry run: %v", err)
		}
		_, err = other.ImportMachines(ctx, api.MachineImport{DryRun: true, Rows: []api.ExpectedRow{{Serial: "ABC123"}}})
		p.OK(err)
		p.WantProblem(other.RemoveSecret(ctx, "absent"), api.CodeNotFound)
		p.OK(other.RemoveSecret(ctx, "smtp"))
		p.OK(other.RemoveSecret(ctx, "smtp")) // replayed; it would be "not found"

		p.Advance(api.IdempotencyTTL)
		p.Login()
		for range 2 {
			_, err = p.Admin.CreateKey(ctx, readOnlyKey)
			p.OK(err)
		}
		wantCreatedKeys(p, 2)
	})
}

func TestConcurrentDuplicatesExecuteOnce(t *testing.T) {
	ForEachServerWithReplicas(t, func(p *Server) {
		clients := []*client.Client{p.Admin}
		if p.StoreURL != "" {
			clients = append(clients, p.Replica().Admin)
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
		wantCreatedKeys(p, rounds)
	})
}

// TestIdempotencyKeyIsRecordedWithChange interrupts a request at the two points where a
// duplicate can overtake it.
func TestIdempotencyKeyIsRecordedWithChange(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		admin := api.Caller{Operator: "admin", Role: api.Admin}
		create := func(ctx context.Context) httpapi.Response {
			k, err := p.Control.As(admin).CreateKey(ctx, readOnlyKey)
			if err != nil {
				return httpapi.Response{Status: http.StatusConflict}
			}
			return httpapi.Response{Status: http.StatusCreated, Body: []byte(k.ID)}
		}

		// The duplicate commits after the original has looked the key up.
		request := httpapi.IdempotentRequest{Caller: admin, Key: "overtaken"}
		var duplicate httpapi.Response
		original, replayed, err := p.Control.ExecuteOnce(p.Context(), request, func(ctx context.Context) httpapi.Response {
			duplicate, _, _ = p.Control.ExecuteOnce(p.Context(), request, create)
			return create(ctx)
		})
		if err != nil || !replayed || original.Status != http.StatusCreated || string(original.Body) != string(duplicate.Body) {
			p.Errorf("the original got %+v (replayed: %v, error: %v), and its duplicate %+v", original, replayed, err, duplicate)
		}
		wantCreatedKeys(p, 1)

		long := httpapi.IdempotentRequest{Caller: admin, Key: "long", Timeout: api.OpRotateMasterKey.Timeout}
		_, _, err = p.Control.ExecuteOnce(p.Context(), long, func(ctx context.Context) httpapi.Response {
			if deadline, _ := ctx.Deadline(); time.Until(deadline) < 30*time.Minute {
				p.Errorf("a rotation of the master key is canceled after %v", time.Until(deadline))
			}
			return httpapi.Response{Status: http.StatusConflict}
		})
		p.OK(err)

		// The control plane stops between the commit and saving the response.
		request.Key = "interrupted"
		_, _, err = p.Control.ExecuteOnce(p.Context(), request, func(ctx context.Context) httpapi.Response {
			defer p.Control.Close()
			return create(ctx)
		})
		p.OK(err)
		p.RestartAndLogin()
		_, _, err = p.Control.ExecuteOnce(p.Context(), request, create)
		if problem := p.WantProblem(err, api.CodeConflict); problem.Type != api.TypeAlreadyApplied {
			p.Errorf("after a crash: %+v", problem)
		}
		wantCreatedKeys(p, 2)
	})
}
