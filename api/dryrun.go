package api

import (
	"context"
	"encoding/json"
	"errors"
)

// ErrDryRun is the result of a dry run that passed every check. Nothing was changed.
// It is an error so that no code acts on a change that was not made.
var ErrDryRun = errors.New("dry run")

type dryRunKey struct{}

// WithDryRun returns a context in which the control plane validates a change exactly
// as it would for real, then discards it. The call returns ErrDryRun, or the error with
// which the change would be refused. Operations that do not declare
// Operation.DryRun fail with CodeInvalid.
func WithDryRun(ctx context.Context) context.Context {
	return context.WithValue(ctx, dryRunKey{}, true)
}

// IsDryRun reports whether ctx derives from WithDryRun.
func IsDryRun(ctx context.Context) bool { return ctx.Value(dryRunKey{}) != nil }

// A Request is a call of an operation that declares Operation.DryRun, as it would be sent.
type Request struct {
	Method string          `json:"method" maxLength:"8"`
	Path   string          `json:"path" maxLength:"8192"` // includes the query string
	Body   json.RawMessage `json:"body,omitempty"`
}

// A DryRunRequest holds the requests of one CLI command, in the order in which the command would
// send them.
type DryRunRequest struct {
	Requests []Request `json:"requests"`
}

// A DryRunResult is what the requests of a DryRunRequest would do together.
type DryRunResult struct {
	// Changes is the diff of the modules, settings and declarations that the requests edit. Secrets are
	// redacted. It is empty for an operator who is limited to some nodes.
	Changes []ObjectChange `json:"changes,omitempty"`
	// Impact is nil if the requests are of a kind that cannot disturb a workload.
	Impact *ImpactPreview `json:"impact,omitempty"`
	// Plan has the steps that the planner would take. It covers the whole fleet, so it is nil for
	// an operator who is limited to some nodes.
	Plan *PlanPreview `json:"plan,omitempty"`
}

type recordingKey struct{}

// Record calls the function send, and returns the requests for changes that it makes through the HTTP
// client with the context it is given. The client does not transmit these requests, and answers each
// with ErrDryRun, which Record does not treat as a failure. send must not make calls concurrently.
func Record(ctx context.Context, send func(context.Context) error) (all []Request, err error) {
	err = send(context.WithValue(WithDryRun(ctx), recordingKey{}, &all))
	if errors.Is(err, ErrDryRun) {
		return all, nil
	}
	return all, err
}

// Recording returns the list to which a client must append its requests for changes instead of
// transmitting them. It returns nil unless ctx comes from Record.
func Recording(ctx context.Context) *[]Request {
	all, _ := ctx.Value(recordingKey{}).(*[]Request)
	return all
}
