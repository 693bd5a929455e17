// Package confinement restricts limited operators. A limited operator has a label selector, and may
// see and change only the nodes that it matches (the operator's limit). Every request of such an
// operator passes through Confine, which restricts it as the operation's Limited field specifies.
package confinement

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"sync"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/planning"
)

// A Service confines the requests of limited operators on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	planning *planning.Service

	mu     sync.Mutex // guards latest, latest.limits and seq
	latest *directory // cached labels and names of all nodes; nil until a limited operator calls
	seq    int64      // audit sequence number of the last change to a node that latest includes
}

// New returns the service.
func New(c *core.Core, planning *planning.Service) *Service {
	return &Service{Core: c, planning: planning}
}

// A request is one request of an operator who is limited to the nodes that a label selector matches.
type request struct {
	*Service
	ctx       context.Context
	selector  string
	operation *api.Operation
	input     any

	directory *directory // the labels and names of all nodes
	limit     *db.Limit  // the nodes that the selector matches
}

// Confine checks that a request names only objects that belong to nodes that the selector matches.
// It returns the context to run the request in, and a filter that removes other nodes from the
// response. It implements httpapi.ConfineFunc.
func (s *Service) Confine(ctx context.Context, selector string, o *api.Operation, input any) (_ context.Context, _ httpapi.Filter, err error) {
	r := &request{Service: s, ctx: ctx, selector: selector, operation: o, input: input}
	if r.directory, r.limit, err = s.limitOf(ctx, selector); err != nil {
		return nil, nil, err
	}
	if err := r.admit(); err != nil {
		return nil, nil, err
	}
	if o.Limited == api.LimitedFiltered || o.Limited == api.LimitedToMachine || o.Limited == api.LimitedToBootRecord {
		ctx = db.WithLimit(ctx, r.limit) // the operation's queries then see only the caller's nodes
	}
	return ctx, r.filter, nil
}

// admit returns an error unless every object that the request names belongs to a node that the
// caller's selector matches. An object that does not exist gets the same error as an object of
// another node, so that the caller cannot tell the two apart.
func (r *request) admit() error {
	var named arguments
	named.collect(reflect.ValueOf(r.input).Elem())
	if named.refused != "" {
		return api.Problemf(api.CodeForbidden, "an operator who is limited to %s may not use the parameter %s, "+
			"because it is not confined to their nodes", r.selector, named.refused)
	}
	for _, id := range named.nodes {
		if err := r.require("node", id); err != nil {
			return err
		}
	}
	switch kind := r.operation.Limited; {
	case kind == api.LimitedUnaffected || kind == api.LimitedFiltered:
		return nil
	case kind == api.LimitedToNamedKind:
		return r.require(named.kind, named.object)
	case named.object != "":
		return r.require(string(kind), named.object)
	case kind == api.LimitedToNode && len(named.nodes) > 0:
		return nil
	}
	return api.Problemf(api.CodeForbidden, "an operator who is limited to %s may do this only for nodes that the request names", r.selector)
}

// require returns a CodeNotFound problem unless the object belongs to the caller's nodes.
func (r *request) require(kind, id string) error {
	own, err := r.owns(kind, id)
	if err != nil {
		return err
	}
	if own {
		return nil
	}
	return api.Problemf(api.CodeNotFound, "there is no %.20s %.64q within your limit, %s", kind, id, r.selector)
}

// arguments holds the objects and nodes that a request's parameters name.
type arguments struct {
	kind, object string // the type and the ID of the object that the URL path names
	nodes        []string
	refused      string // a parameter that limited operators may not use
}

// collect fills in a from v, a decoded request. It recognizes the relevant fields by their struct tags.
func (a *arguments) collect(v reflect.Value) {
	for i := range v.NumField() {
		f, value := v.Type().Field(i), v.Field(i)
		switch path := f.Tag.Get("path"); {
		case (f.Anonymous || f.Name == "Body") && value.Kind() == reflect.Struct:
			a.collect(value)
		case f.Tag.Get("limited") == "refused" && !value.IsZero():
			a.refused = cmp.Or(f.Tag.Get("query"), jsonName(f))
		case path == "kind":
			a.kind = value.String()
		case slices.Contains([]string{"id", "uuid", "ref", "mac"}, path):
			a.object = value.String()
		case f.Tag.Get("query") == "node" && value.String() != "":
			a.nodes = append(a.nodes, value.String())
		case jsonName(f) == "node_ids":
			a.nodes = append(a.nodes, value.Interface().([]string)...)
		}
	}
}

func jsonName(f reflect.StructField) string {
	name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
	return name
}

// filter removes from a response the nodes that the caller's selector does not match. It fails if
// the whole response is about such a node, or if the set of matching nodes has changed while a read
// operation ran. It implements httpapi.Filter.
func (r *request) filter(response any) error {
	// Most events are about other nodes, so reject those before reloading the nodes' labels. This
	// wrongly drops an event whose node has only just begun to match the selector. The client finds
	// out, because the stream's next position marker reaches the check below and ends the stream.
	if e, isEvent := response.(*api.FeedEvent); isEvent {
		if own, err := r.ownsEntry(e.Subject, e.ID); !own {
			return cmp.Or(err, r.notFound())
		}
	}
	directory, limit, err := r.limitOf(r.ctx, r.selector)
	if err != nil {
		return err
	}
	c := censor{request: r}
	if _, isError := response.(*api.Problem); isError {
		// Leave the IDs that the caller sent visible in the error. Only the IDs of existing nodes get
		// hidden, so hiding one would reveal that the node exists.
		c.known = fmt.Sprint(r.input)
	} else if r.operation.IsRead() && limit != r.limit && !maps.Equal(limit.Nodes, r.limit.Nodes) {
		p := api.Problemf(api.CodeUnavailable, "the nodes that match your limit, %s, have changed; repeat the request", r.selector)
		p.RetryAfter = 1
		return p
	}
	r.directory, r.limit = directory, limit
	if response == nil {
		return nil
	}
	kept := c.clean(reflect.ValueOf(response).Elem())
	if c.err != nil {
		return c.err
	}
	if !kept {
		return r.notFound()
	}
	return nil
}

func (r *request) notFound() error {
	return api.Problemf(api.CodeNotFound, "there is no such object within your limit, %s", r.selector)
}
