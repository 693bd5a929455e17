package api

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// A Problem is an error that is safe to show to the caller. It is the body of every
// HTTP error response (RFC 9457). Internal causes are logged instead.
type Problem struct {
	Type   string `json:"type,omitempty"`
	Title  string `json:"title"`
	Status int    `json:"status"`
	Detail string `json:"detail,omitempty"`
	Code   Code   `json:"code"`
	// State and Allowed accompany CodeConflict. They give the object's current state
	// and the operations that it allows.
	State   string   `json:"state,omitempty"`
	Allowed []string `json:"allowed,omitempty"`
	// Errors lists the invalid fields.
	Errors []FieldError `json:"errors,omitempty"`
	// Impacts accompanies TypeUnconfirmed. It lists the effects that the caller must confirm.
	Impacts []Impact `json:"impacts,omitempty"`
	// Patch accompanies TypeUnconfirmedPatch. It describes the automatic patching that the refused
	// change would start.
	Patch *RecurringPatch `json:"patch,omitempty"`
	// Unable accompanies the CodeConflict that refuses a reboot or patch rollout. It lists up to
	// MaxUnableNodes of the requested nodes that cannot be rebooted or patched.
	Unable []UnableNode `json:"unable,omitempty"`
	// RetryAfter is how many seconds the caller should wait before it repeats the request. It
	// accompanies CodeTooMany and CodeUnavailable.
	RetryAfter int `json:"retry_after,omitempty"`
	// Tombstone accompanies TypeExpunged. It is the CA's base64 signature attesting
	// that the caller's agent key belongs to an expunged machine.
	Tombstone string `json:"tombstone,omitempty"`
}

// MaxUnableNodes limits Problem.Unable.
const MaxUnableNodes = 100

// LeaveOutUnable calls request with nodeIDs. As long as the request is refused with a Problem that
// lists nodes in Unable, it repeats the request without those nodes. It returns all nodes that were
// left out, and the error of the last call. If no node remains, that error is still the refusal.
func LeaveOutUnable(nodeIDs []string, request func(nodeIDs []string) error) (unable []UnableNode, err error) {
	for {
		err = request(nodeIDs)
		p, isProblem := errors.AsType[*Problem](err)
		if !isProblem || len(p.Unable) == 0 {
			return unable, err
		}
		unable = append(unable, p.Unable...)
		remaining := slices.DeleteFunc(slices.Clone(nodeIDs), func(id string) bool {
			return slices.ContainsFunc(p.Unable, func(u UnableNode) bool { return u.NodeID == id })
		})
		if len(remaining) == 0 || len(remaining) == len(nodeIDs) {
			return unable, err // no node is left, or the same request would be refused again
		}
		nodeIDs = remaining
	}
}

// An UnableNode is a node that causes a request for several nodes to be refused.
type UnableNode struct {
	NodeID string `json:"node_id"`
	Detail string `json:"detail"` // the Problem.Detail that a request for this node alone would get
}

// Code is the machine-readable kind of a problem.
type Code string

const (
	CodeInvalid         Code = "invalid"
	CodeUnauthenticated Code = "unauthenticated"
	CodeForbidden       Code = "forbidden"
	CodeNotFound        Code = "not_found"
	CodeNotAllowed      Code = "method_not_allowed"
	CodeConflict        Code = "conflict"
	CodeGone            Code = "gone"
	CodeTooLarge        Code = "too_large"
	CodeTooMany         Code = "too_many_requests"
	CodeInternal        Code = "internal"
	CodeUnavailable     Code = "unavailable"
)

var httpStatusByCode = map[Code]int{
	CodeInvalid:         400,
	CodeUnauthenticated: 401,
	CodeForbidden:       403,
	CodeNotFound:        404,
	CodeNotAllowed:      405,
	CodeConflict:        409,
	CodeGone:            410,
	CodeTooLarge:        413,
	CodeTooMany:         429,
	CodeInternal:        500,
	CodeUnavailable:     503,
}

// CodeForStatus returns the code for an HTTP status. Unknown 4xx statuses map to
// CodeInvalid, and all others to CodeInternal.
func CodeForStatus(status int) Code {
	for c, s := range httpStatusByCode {
		if s == status {
			return c
		}
	}
	if status >= 400 && status < 500 {
		return CodeInvalid
	}
	return CodeInternal
}

// A FieldError describes one invalid field of a request.
type FieldError struct {
	Field   string `json:"field"`
	Message string `json:"message"`
}

// InvalidDocument returns a CodeInvalid problem for the errors of a module or a declaration.
func InvalidDocument(detail string, errs []resource.FieldError) *Problem {
	p := Problemf(CodeInvalid, "%s", detail)
	for _, e := range errs[:min(len(errs), resource.MaxErrors)] {
		p.Errors = append(p.Errors, FieldError{Field: e.Field, Message: e.Message})
	}
	return p
}

// DocumentErrors returns the field errors that err lists for a module or declaration. err may come
// from parsing the document, or be a CodeInvalid problem from the control plane. For any other
// error, the result is nil. resource.Locate can find the lines of the returned errors.
func DocumentErrors(err error) (errs []resource.FieldError) {
	if e, is := errors.AsType[*resource.DocumentError](err); is {
		return e.Errors
	}
	if p, is := errors.AsType[*Problem](err); is && p.Code == CodeInvalid {
		for _, e := range p.Errors {
			errs = append(errs, resource.FieldError{Field: e.Field, Message: e.Message})
		}
	}
	return errs
}

// ErrorsInFile converts the errors found in a file for display. Each Field of the result has the
// form "FILE:LINE: FIELD".
func ErrorsInFile(file string, errs []resource.FieldError) (described []FieldError) {
	for _, e := range errs {
		field := strings.TrimSuffix(e.Position(file)+": "+e.Field, ": ")
		described = append(described, FieldError{Field: field, Message: e.Message})
	}
	return described
}

func (p *Problem) Error() string {
	b := new(strings.Builder)
	b.WriteString(p.Detail)
	if p.Detail == "" {
		b.WriteString(p.Title)
	}
	for _, e := range p.Errors {
		fmt.Fprintf(b, "; %s: %s", e.Field, e.Message)
	}
	if len(p.Allowed) > 0 {
		fmt.Fprintf(b, " (allowed now: %s)", strings.Join(p.Allowed, ", "))
	}
	return b.String()
}

// Problemf returns a problem with code c. The message should give the operation, the
// object, the cause and the next step.
func Problemf(c Code, format string, args ...any) *Problem {
	return &Problem{
		Title:  strings.ReplaceAll(string(c), "_", " "),
		Status: httpStatusByCode[c],
		Code:   c,
		Detail: fmt.Sprintf(format, args...),
	}
}

// TypeExpunged is the problem type returned to an expunged machine (one that was removed from the
// fleet for good) when its agent authenticates with the key that it had as a node.
const TypeExpunged = "urn:muster:problem:expunged"

// Invalid returns a CodeInvalid problem for one field of a request.
func Invalid(field, format string, args ...any) *Problem {
	p := Problemf(CodeInvalid, "the request is not valid")
	p.Errors = []FieldError{{field, fmt.Sprintf(format, args...)}}
	return p
}

// IsCode reports whether err wraps a Problem with code c.
func IsCode(err error, c Code) bool {
	var p *Problem
	return errors.As(err, &p) && p.Code == c
}
