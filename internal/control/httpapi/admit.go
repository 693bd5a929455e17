package httpapi

import (
	"context"
	"reflect"
	"slices"

	"muster.internal/api"
)

// An Admitter checks the messages of nodes.
type Admitter interface {
	// Admit checks the decoded body of a node's request, which is passed as a pointer.
	// It applies the size limits, and removes
	// what the node has no right to report. If Admit returns an error, the message must have no effect.
	Admit(ctx context.Context, message any) error
}

// A BooterAdmitter checks the messages of booters.
type BooterAdmitter interface {
	// AdmitBooter is like Admit, for a booter's request. *name is the booter's name as the request gives
	// it, and AdmitBooter sets it to the authenticated caller's name. subject is the request's path
	// parameter, if any. message is nil if the request has no body.
	AdmitBooter(ctx context.Context, name *string, subject string, message any) error
}

// isForNodes reports whether r is an operation that a machine calls on its own behalf, such as a
// registration or a heartbeat.
func (r *route) isForNodes() bool {
	own := []api.Action{api.ActRegister, api.ActRefresh, api.ActHeartbeat, api.ActLinkCertificate, api.ActLink}
	return slices.ContainsFunc(r.Actions, func(a api.Action) bool { return slices.Contains(own, a) })
}

// hasMessage reports whether r has a body that Admit or AdmitBooter bounds.
func (r *route) hasMessage() bool {
	_, hasBody := r.input.FieldByName("Body")
	return hasBody && (r.isForNodes() || r.isForBooters())
}

// admitMessage passes the body of a node's request to Admit. message points to the decoded body.
func (a *API) admitMessage(ctx context.Context, message any) error {
	switch m := message.(type) {
	case *ownedRequest:
		return nil // ownedRequest.decodeList has already checked each entry against the limits
	case *healthList:
		message = &m.Health
	}
	q := requestInfoOf(ctx)
	var admitter Admitter = q.session
	if q.poller != nil {
		admitter = q.poller
	}
	if err := admitter.Admit(ctx, message); err != nil {
		return a.toProblem(ctx, err)
	}
	return nil
}

// isForBooters reports whether only booters call r.
func (r *route) isForBooters() bool {
	own := []api.Action{api.ActBooterFeed, api.ActBooterInstall, api.ActAnnounce}
	return len(r.Actions) == 1 && slices.Contains(own, r.Actions[0])
}

// admitBooterRequest finds the path parameter, the message and the booter's name in the decoded input of
// a booter's request, and passes them to AdmitBooter.
func (a *API) admitBooterRequest(ctx context.Context, in reflect.Value) error {
	var subject string
	for i := range in.NumField() {
		if in.Type().Field(i).Tag.Get("path") != "" {
			subject = in.Field(i).String()
		}
	}
	var message any
	if body := in.FieldByName("Body"); body.IsValid() {
		in = body // a request with a body has the booter's name there
		message = body.Addr().Interface()
		if body.Type().Name() == "" {
			// An unnamed struct only wraps the booter's name and a list. The list, which is its last
			// field, is the message.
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
