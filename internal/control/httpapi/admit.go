package httpapi

import (
	"context"
	"reflect"
	"slices"

	"muster.internal/api"
)

// An Admitter checks the messages of nodes and booters.
type Admitter interface {
	// Admit bounds *message, and removes what the caller has no right to say. If it returns an
	// error, the message must have no effect.
	Admit(ctx context.Context, message any) error
	// AdmitBooter is Admit for a booter. It also sets *name, which the request may have claimed, to the
	// caller's name. subject is the parameter of the path, and message is nil if there is no body.
	AdmitBooter(ctx context.Context, name *string, subject string, message any) error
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

// isForBooters reports whether only booters call r.
func (r *route) isForBooters() bool {
	own := []api.Action{api.ActBooterFeed, api.ActBooterInstall, api.ActAnnounce}
	return len(r.Actions) == 1 && slices.Contains(own, r.Actions[0])
}

// admitBooterRequest finds the parts of a booter's request in its input, and passes them to AdmitBooter.
func (a *API) admitBooterRequest(ctx context.Context, in reflect.Value) error {
	var subject string
	for i := range in.NumField() {
		if in.Type().Field(i).Tag.Get("path") != "" {
			subject = in.Field(i).String()
		}
	}
	var message any
	if body := in.FieldByName("Body"); body.IsValid() {
		in, message = body, body.Addr().Interface()
		if body.Type().Name() == "" { // the booter's name and a list
			message = body.Field(body.NumField() - 1).Addr().Interface()
		}
	}
	name := new(string)
	if field := in.FieldByName("Booter"); field.IsValid() {
		name = field.Addr().Interface().(*string)
	}
	if err := sessionOf(ctx).AdmitBooter(ctx, name, subject, message); err != nil {
		return a.toProblem(ctx, err)
	}
	return nil
}
