package httpapi

import (
	"errors"
	"net/http"
	"slices"

	"muster.internal/api"
)

// A Refusal describes a request that was refused because of its caller, or because of the state of the
// object that it would have changed.
type Refusal struct {
	Caller api.Caller // anonymous if authentication failed
	// Rejected holds the credentials that failed authentication. They are secret.
	Rejected  Credentials
	Operation string // ID in the OpenAPI document
	Request   string // method and path, without secrets
	Code      api.Code
	Reason    string // what the caller was told, without secrets
	Err       error
}

// maxReason limits Refusal.Reason, in bytes.
const maxReason = 400

// observeRefusal reports a finished request to Options.OnRefusal if it was refused.
func (a *API) observeRefusal(r *http.Request, q *requestInfo, pattern string) {
	o, routed := a.routes[pattern]
	if a.onRefusal == nil || !routed {
		return
	}
	p, failed := errors.AsType[*api.Problem](q.err)
	if !failed || !o.isRefusal(q, p) {
		return
	}
	f := Refusal{
		Caller:    q.caller,
		Operation: o.ID,
		Request:   r.Method + " " + api.OneLine(redactedPath(r)),
		Code:      p.Code,
		Reason:    truncate(api.OneLine(hideSecrets(p.Error())), maxReason),
		Err:       q.err,
	}
	f.Caller.Source = remoteHost(r.RemoteAddr)
	if f.Caller.IsAnonymous() {
		// The route's pattern replaces the path, so that an anonymous caller cannot put text of their
		// choice into the audit log.
		f.Request = pattern
		f.Rejected = q.credentials
	}
	a.onRefusal(f)
}

// isRefusal reports whether a request that failed with p belongs in the audit log as a refusal.
func (r *route) isRefusal(q *requestInfo, p *api.Problem) bool {
	switch p.Code {
	case api.CodeUnauthenticated, api.CodeForbidden:
		return true
	case api.CodeTooMany:
		// For a person or an anonymous caller, this code may mean that they were throttled for guessing
		// credentials. For a machine it is only flow control.
		return !q.caller.IsMachine()
	case api.CodeGone:
		return p.Type == api.TypeExpunged
	case api.CodeConflict:
		// For a node, a conflict means only that its report is outdated.
		return r.changes() && !q.dryRun && q.caller.NodeID == ""
	case api.CodeInvalid:
		// Invalid input matters only for a destructive request, such as one with a wrong serial number.
		return r.destroys() && !q.dryRun
	}
	return false
}

// changes reports whether the operation can change something. The HTTP method alone does not tell,
// because previews, which change nothing, are POST requests too. An operation is taken to be a
// preview if it needs credentials, but the read-only viewer role is enough to call it.
func (r *route) changes() bool {
	viewer := api.Caller{Operator: "viewer", Role: api.Viewer}
	return !r.IsRead() && (r.Permits(api.Caller{}) || !r.Permits(viewer))
}

// destroys reports whether r can erase disks, or remove a machine or another object.
func (r *route) destroys() bool {
	return r.Method() == http.MethodDelete || slices.ContainsFunc(r.Actions, func(a api.Action) bool {
		return a == api.ActSetupApprove || a == api.ActExpunge || a == api.ActRegistrationChange
	})
}
