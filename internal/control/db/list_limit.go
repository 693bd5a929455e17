package db

import (
	"context"
	"encoding/json"
)

// LimitedNodes is a subquery for use in List.Within. It selects the node IDs of a Limit, which $1
// holds as a JSON object. Both engines have json_each, and both name its column of keys "key".
const LimitedNodes = "(SELECT key FROM json_each($1))"

// A Limit is the set of nodes that an operator with a node selector may see. It is immutable.
type Limit struct {
	Nodes   map[string]bool // by ID; every value is true
	encoded string          // Nodes in JSON, as the argument of LimitedNodes
}

// NewLimit returns a Limit that allows only the given node IDs. The map must not be nil.
func NewLimit(nodes map[string]bool) *Limit {
	encoded, _ := json.Marshal(nodes) // strings and booleans always encode
	return &Limit{nodes, string(encoded)}
}

// Allows reports whether a node is within the limit. A nil limit allows every node.
func (l *Limit) Allows(nodeID string) bool { return l == nil || l.Nodes[nodeID] }

type limitKey struct{}

// WithLimit returns a context in which lists have only the rows of the limit's nodes. Data that is
// read with that context is incomplete, so it must not be cached for other callers or used for a
// decision about the fleet.
func WithLimit(ctx context.Context, l *Limit) context.Context {
	return context.WithValue(ctx, limitKey{}, l)
}

// LimitOf returns the limit of a context, or nil.
func LimitOf(ctx context.Context) *Limit {
	l, _ := ctx.Value(limitKey{}).(*Limit)
	return l
}

// LimitOfRead returns the Limit in the context of a ReadTx. It returns nil if there is none, and for a
// write transaction.
func LimitOfRead(from Querier) *Limit {
	if r, isRead := from.(*ReadTx); isRead {
		return LimitOf(r.ctx)
	}
	return nil
}
