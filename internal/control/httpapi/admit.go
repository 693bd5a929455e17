package httpapi

import (
	"context"
	"slices"

	"muster.internal/api"
)

// An Admitter checks the messages of nodes.
type Admitter interface {
	// Admit bounds *message, and removes what the caller has no right to say. If it returns an
	// error, the message must have no effect.
	Admit(ctx context.Context, message any) error
}

// isForNodes reports whether machines call r for themselves.
func (r *route) isForNodes() bool {
	own := []api.Action{api.ActRegister, api.ActRefresh, api.ActHeartbeat, api.ActLinkCertificate, api.ActLink}
	return slices.ContainsFunc(r.Actions, func(a api.Action) bool { return slices.Contains(own, a) })
}

// admitMessage passes the body of a node's request, a pointer, to Admit.
func (a *API) admitMessage(ctx context.Context, message any) error {
	switch m := message.(type) {
	case *ownedRequest: // decodeList has bounded each entry
		return nil
	case *healthList:
		message = &m.Health
	}
	if err := sessionOf(ctx).Admit(ctx, message); err != nil {
		return a.toProblem(ctx, err)
	}
	return nil
}
