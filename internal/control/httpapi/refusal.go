package httpapi

import (
	"errors"
	"net/http"
	"slices"
	"strings"

	"muster.internal/api"
)

// A Refusal describes a request that was refused for who sent it, or for the state of the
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
	var p *api.Problem
	if a.onRefusal == nil || !routed || !errors.As(q.err, &p) || !o.isRefusal(q, p) {
		return
	}
	f := Refusal{
		Caller:    q.caller,
		Operation: o.ID,
		Request:   r.Method + " " + api.OneLine(redactedPath(r)),
		Code:      p.Code,
		Err:       q.err,
	}
	f.Caller.Source = remoteHost(r.RemoteAddr)
	if f.Reason = api.OneLine(secretInPath.ReplaceAllString(p.Error(), "${1}…")); len(f.Reason) > maxReason {
		f.Reason = strings.ToValidUTF8(f.Reason[:maxReason], "") + "…"
	}
	if f.Caller.String() == "anonymous" {
		f.Request, f.Rejected = pattern, q.credentials // anyone could have chosen the path
	}
	a.onRefusal(f)
}

// isRefusal reports whether the audit log records that a request failed with p.
func (r *route) isRefusal(q *requestInfo, p *api.Problem) bool {
	switch p.Code {
	case api.CodeUnauthenticated, api.CodeForbidden:
		return true
	case api.CodeTooMany: // throttled guesses; for machines, it is only flow control
		return !q.caller.IsMachine()
	case api.CodeGone:
		return p.Type == api.TypeExpunged
	case api.CodeConflict: // for nodes, it means only that a report is outdated
		return r.changes() && !q.dryRun && q.caller.NodeID == ""
	case api.CodeInvalid: // such as a wrong serial number
		return r.destroys() && !q.dryRun
	}
	return false
}

// changes reports whether r can change something. Previews are POST requests too, but
// read-only callers may make them.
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
