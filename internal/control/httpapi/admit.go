package httpapi

import (
	"context"
	"fmt"
	"reflect"
	"slices"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// An Admitter checks the messages of nodes.
type Admitter interface {
	// Admit bounds *message, and removes what the caller has no right to say. If it returns an
	// error, the message must have no effect.
	Admit(ctx context.Context, message any) error
}

// nodeActions are the actions of the routes that machines call for themselves.
var nodeActions = []api.Action{api.ActRegister, api.ActRefresh, api.ActHeartbeat, api.ActLinkCertificate, api.ActLink}

// A messageHolder is the input of a route that has a body.
type messageHolder interface{ message() any }

func (b *body[T]) message() any {
	if inner, wrapped := any(&b.Body).(messageHolder); wrapped {
		return inner.message()
	}
	return &b.Body
}

func (h *healthList) message() any { return &h.Health }

// message returns nil, because decodeList has bounded each entry.
func (*ownedRequest) message() any { return nil }

// register registers an operation with huma. If nodes call it, its body passes Admit before handle.
func register[I, O any](a *API, operation huma.Operation, handle func(context.Context, *I) (*O, error)) {
	actions := operation.Metadata[actionsKey].([]api.Action)
	_, hasBody := reflect.TypeFor[I]().FieldByName("Body")
	if !hasBody || !slices.ContainsFunc(actions, func(x api.Action) bool { return slices.Contains(nodeActions, x) }) {
		huma.Register(a.huma, operation, handle)
		return
	}
	if _, ok := any(new(I)).(messageHolder); !ok {
		panic(fmt.Sprintf("nodes call %s, so its input must be a body[T]", operation.OperationID))
	}
	huma.Register(a.huma, operation, func(ctx context.Context, in *I) (*O, error) {
		if message := any(in).(messageHolder).message(); message != nil {
			if err := sessionOf(ctx).Admit(ctx, message); err != nil {
				return nil, a.toProblem(ctx, err)
			}
		}
		return handle(ctx, in)
	})
}
