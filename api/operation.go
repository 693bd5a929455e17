package api

import (
	"slices"
	"strings"
	"time"
)

//go:generate go run ../internal/apigen

// An Operation declares one route of the HTTP API. The variable OpX, which follows the interface
// that has the method X, declares the route of that method. "go generate" derives the client's
// method, the server's HTTP handler and [Operations] from X and OpX. An Operation must not be
// modified at run time.
//
// The arguments of the method are sent as follows, unless Params lists them:
//
//   - A string fills the next placeholder of the route, and may have at most 64 characters.
//   - Any other argument of a POST, PUT or PATCH is the JSON body.
//   - With any other HTTP method, such an argument is a struct whose fields have query or path tags.
//
// A time.Duration travels as whole seconds. A result that is a slice travels as {"items": [...]}.
type Operation struct {
	Route   string   // method and path, as for http.ServeMux
	Actions []Action // the caller needs permission for any one of these actions
	// Limited says how the operation treats an operator whose access is limited to certain nodes (see
	// NodeLimit). By default, such an operator is refused.
	Limited Limited
	// DryRun is set if the operation accepts the dry_run parameter. The operation must then make
	// its change in one transaction, and have no other effect until that transaction has committed.
	DryRun bool

	ID, Summary string // in the OpenAPI document

	Status   int  // HTTP status of a success; 0 means 200, or 204 if there is no result
	LongPoll bool // the response may wait for a change
	Lenient  bool // the body is not validated against its schema, so that newer agents can send unknown fields
	// OptionalBody lets a request without a body stand for the zero value.
	OptionalBody bool
	Retry        Retry
	Limits       Limits
	// Timeout replaces the 30 seconds for which a client waits for the response.
	Timeout time.Duration

	Params     Params
	BodySchema string // OpenAPI schema name of the body that consists of the arguments to which Params gives a json tag
	BareList   bool   // the result is a JSON array, not an object with items

	// Custom is set if the client's method and the server's binding are written by hand instead of
	// generated, as they are for streams.
	Custom bool
	// Consumes and Produces are the media types of a request and a response that are not JSON.
	Consumes, Produces string
}

// LongTimeout is the Timeout of operations whose work grows with the fleet, or that wait for the blob store.
const LongTimeout = 5 * time.Minute

// Params maps the names of a method's arguments to struct tags, written like the tags on a filter's
// fields. A path, query or json tag says where in the request the argument travels. Other tags
// constrain and describe the argument.
type Params map[string]string

// Media types of the bodies that are streamed.
const (
	BlobMediaType = "application/octet-stream"
	SSEMediaType  = "text/event-stream"
)

// Retry says whether a client repeats a call that the server may have begun.
type Retry int

const (
	// RetryIfSafe repeats reads, and POST requests that accept an idempotency key, which the client adds.
	RetryIfSafe Retry = iota
	// RetryNever leaves the decision to the caller.
	RetryNever
	// RetryAlways is for changes whose repetition does no harm.
	RetryAlways
)

// Method returns the HTTP method of o.
func (o *Operation) Method() string {
	method, _, _ := strings.Cut(o.Route, " ")
	return method
}

// Path returns the path of o, with placeholders such as {id}.
func (o *Operation) Path() string {
	_, path, _ := strings.Cut(o.Route, " ")
	return path
}

// IsRead reports whether the method of o is GET or HEAD.
func (o *Operation) IsRead() bool { return o.Method() == "GET" || o.Method() == "HEAD" }

// Permits reports whether c may call o. A caller that has a Selector is limited to certain nodes.
func (o *Operation) Permits(c Caller) bool {
	if c.Selector != "" && o.Limited == LimitedRefused {
		c = Caller{} // the limited operator may still call o if an anonymous caller may
	}
	return slices.ContainsFunc(o.Actions, c.May)
}

// AcceptsIdempotencyKey reports whether o takes an idempotency key, which it does if it is a change
// that operators and their programs make. Other operations do not: machines have their own
// protocols for retries, an anonymous caller has no identity to which a key could belong, and
// uploading a blob twice is harmless because blobs are named by their content. The preview of an apply
// has no effect to repeat, and saving its response would let a read-only caller write.
func (o *Operation) AcceptsIdempotencyKey() bool {
	isStreamed := o.Consumes != "" || o.Produces != ""
	changesNothing := o.IsRead() || o == OpPreviewApply
	if changesNothing || isStreamed || o.LongPoll {
		return false
	}
	admin, anonymous := Caller{Operator: "admin", Role: Admin}, Caller{}
	return o.Permits(admin) && !o.Permits(anonymous)
}
