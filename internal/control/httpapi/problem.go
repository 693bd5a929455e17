package httpapi

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// Problem adapts api.Problem to huma's error interfaces.
type Problem api.Problem

func (p *Problem) Error() string { return (*api.Problem)(p).Error() }

// GetStatus returns the HTTP status.
func (p *Problem) GetStatus() int { return p.Status }

// ContentType returns the media type defined in RFC 9457 section 3.
func (p *Problem) ContentType(string) string { return "application/problem+json" }

// GetHeaders returns the response headers that accompany the problem.
func (p *Problem) GetHeaders() http.Header {
	h := http.Header{}
	if p.RetryAfter > 0 {
		h.Set("Retry-After", strconv.Itoa(p.RetryAfter))
	}
	if p.Status == http.StatusUnauthorized {
		h.Set("WWW-Authenticate", `Bearer realm="muster"`)
	}
	return h
}

// huma configures its error constructor and case sensitivity through package variables.
func init() {
	huma.NewError = newError
	huma.NewErrorWithContext = newRequestError
	huma.ValidateStrictCasing = true
}

// Limits on validation errors, so that a response cannot be much larger than its
// request.
const (
	maxErrors = 20
	maxName   = 128 // bytes per field name, which the client may have chosen
)

// newRequestError is like newError, except that the error for an oversized body states the size
// limit of the request's route.
func newRequestError(ctx huma.Context, status int, msg string, errs ...error) huma.StatusError {
	if status == http.StatusRequestEntityTooLarge {
		return (*Problem)(routeOf(ctx).tooLarge())
	}
	return newError(status, msg, errs...)
}

// newError converts huma's errors to a problem. All validation errors are 400 and name
// their fields. Values are never echoed, because they may be secrets.
func newError(status int, msg string, errs ...error) huma.StatusError {
	// huma keeps this slice in a pool, and each error refers to a decoded value of the request. Clearing
	// the slice lets that memory be freed.
	defer clear(errs)
	kind, _ := classifyMessage(msg)
	isUnreadable := kind == unreadableBody
	if status == http.StatusUnsupportedMediaType {
		return (*Problem)(api.Invalid("Content-Type", "must be application/json"))
	}
	code := api.CodeForStatus(status)
	if isUnreadable {
		// The reader that wraps request bodies, meteredBody, refuses a request by returning a problem
		// from Read. Pass that problem on.
		if p, ok := errors.AsType[*api.Problem](errors.Join(errs...)); ok {
			return (*Problem)(p)
		}
		// Otherwise the client disconnected or sent a wrong length.
		code = api.CodeInvalid
	}
	p := api.Problemf(code, "%s", msg)
	switch {
	case status == http.StatusRequestTimeout:
		p.Detail = fmt.Sprintf("timed out reading the request body (the limit is %s)", ratelimit.BodyTimeout)
	case kind == invalidRequest:
		p.Detail = "the request is not valid"
	}
	if code != api.CodeInternal && !isUnreadable {
		for _, err := range errs {
			if err != nil && len(p.Errors) < maxErrors {
				p.Errors = append(p.Errors, fieldError(err))
			}
		}
	}
	if len(p.Errors) == 0 && code == api.CodeInvalid {
		p.Errors = []api.FieldError{{Field: "body", Message: msg}}
	}
	return (*Problem)(p)
}

// A messageKind is the meaning of one of huma's messages.
type messageKind int

const (
	otherMessage messageKind = iota
	unreadableBody
	invalidRequest
	missingProperty
	unexpectedProperty
)

// classifyMessage is the only function that knows the wording of huma's messages. For a missing
// property, it also returns the property's name.
func classifyMessage(msg string) (kind messageKind, property string) {
	switch msg {
	case "cannot read request body":
		return unreadableBody, ""
	case "validation failed", "request body is required":
		return invalidRequest, ""
	case "unexpected property":
		return unexpectedProperty, ""
	}
	if rest, ok := strings.CutPrefix(msg, "expected required property "); ok {
		property, _, _ = strings.Cut(rest, " ")
		return missingProperty, property
	}
	return otherMessage, ""
}

// fieldError converts one of huma's errors to a FieldError.
func fieldError(err error) api.FieldError {
	var d huma.ErrorDetailer
	if !errors.As(err, &d) {
		return api.FieldError{Field: "body", Message: err.Error()}
	}
	detail := d.ErrorDetail()
	field, msg := detail.Location, detail.Message
	// An error from markedError carries the name of its field inside the message.
	if f, m, ok := splitMark(msg); ok {
		field, msg = "body."+f, m
	}
	switch kind, property := classifyMessage(msg); kind {
	case missingProperty:
		field, msg = field+"."+property, "is required"
	case unexpectedProperty:
		msg = "is not a field of this request"
	}
	for _, where := range []string{"body.", "query.", "path.", "header."} {
		field = strings.TrimPrefix(field, where)
	}
	return api.FieldError{Field: truncate(field, maxName), Message: msg}
}

// toProblem converts a service's error to a problem, and saves the error for the request's log line. The
// text of an internal error is logged, and not sent to the client.
func (a *API) toProblem(ctx context.Context, err error) *Problem {
	q, _ := ctx.Value(requestInfoKey{}).(*requestInfo)
	if q != nil {
		q.err = err
	}
	var p *api.Problem
	switch {
	case errors.As(err, &p):
		if p.Code == api.CodeInternal {
			a.log.Error("request failed", "error", err)
		}
		return (*Problem)(p)
	case a.drain.Err() != nil:
		return unavailableProblem("muster is shutting down; retry shortly")
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return unavailableProblem("the request was canceled or timed out; retry shortly")
	}
	a.log.Error("request failed", "error", err)
	return (*Problem)(api.Problemf(api.CodeInternal, "internal error; see the musterd log for the cause"))
}

func unavailableProblem(reason string) *Problem {
	p := api.Problemf(api.CodeUnavailable, "%s", reason)
	p.RetryAfter = 1
	return (*Problem)(p)
}

// writeProblem writes a problem response outside of huma.
func writeProblem(w http.ResponseWriter, p *api.Problem) {
	h := w.Header()
	for k, v := range (*Problem)(p).GetHeaders() {
		h[k] = v
	}
	h.Set("Content-Type", "application/problem+json")
	w.WriteHeader(p.Status)
	_ = json.NewEncoder(w).Encode(p) // the client may have disconnected
}

// rejectRequest responds with p from a middleware or a stream, where there is no handler that could return
// the problem to huma. It also saves the problem and the request's credentials in the requestInfo, so that
// the refusal can be logged and audited.
func (a *API) rejectRequest(ctx huma.Context, p *api.Problem) {
	if q, ok := ctx.Context().Value(requestInfoKey{}).(*requestInfo); ok {
		q.err = cmp.Or[error](q.err, p)
		q.credentials, _ = credentialsOf(ctx)
	}
	for k, vs := range (*Problem)(p).GetHeaders() {
		for _, v := range vs {
			ctx.SetHeader(k, v)
		}
	}
	ctx.SetHeader("Content-Type", "application/problem+json")
	ctx.SetStatus(p.Status)
	_ = a.huma.Marshal(ctx.BodyWriter(), "application/json", p) // the client may have disconnected
}
