package httpapi

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// This file declares the limits that routes share. Those of a single route are in its
// api.Operation, and those of every connection and request in ratelimit/limits.go.
// docs/reference/limits.md is generated from all three.

// Limits on the structure of a body.
const (
	maxValues = api.DefaultValueLimit // in one list or object, whatever the route allows in total
	maxDepth  = 64
	// ownedEntryLimit applies to one resource in a list of owned resources, in bytes.
	ownedEntryLimit = 1 << 20
)

// A body is large if it exceeds largeBody bytes or largeValues values, and huge if it exceeds
// hugeBody or maxValues.
const (
	largeBody   = api.MediumBodyLimit
	largeValues = 2_000
	hugeBody    = api.DefaultBodyLimit
)

// Budgets for the large and the huge bodies that nodes and booters are sending, by declared
// size. The bodies of anonymous callers count towards their connections instead, where a
// slow one is evicted and cannot keep a token from enrolling.
const (
	largeBodyBudget, largeBodyShare = 16 << 20, 4 << 20
	hugeBodyBudget, hugeBodyShare   = 2 * api.MirrorBodyLimit, api.MirrorBodyLimit
)

// hugeResponses limits the responses above hugeBody that nodes have not finished reading. Each
// node may have one.
const hugeResponses = 2

// Slots of the queues. Callers take turns.
const (
	anonymousDecodeSlots = 1 // large bodies of anonymous callers
	largeDecodeSlots     = 3 // large bodies of nodes and booters
	hugeDecodeSlots      = 1 // their huge bodies, and api.LargeReadQueue
	expensiveSlots       = 3 // api.ExpensiveQueue; one caller may hold all but one
	queueTimeout         = ratelimit.TurnTimeout
	// queueRetrySeconds is how long a node stays away after it got no turn.
	queueRetrySeconds = 10
)

// Limits on log lines for the failed requests of anonymous clients, nodes and booters.
var (
	sourceLogRate = ratelimit.Rate{Interval: 5 * time.Second, Burst: 100}
	totalLogRate  = ratelimit.Rate{Interval: time.Second, Burst: 1000}
)

// maxLongPolls limits concurrent long polls. Anonymous machines waiting for approval
// have a separate limit of the same size, so that they cannot crowd out booters and
// operators.
const maxLongPolls = 4096

// The streams and long polls of operators with a selector have their own budget, so that one team cannot use up
// those of the others, the admins and the booters.
const limitedStreams, limitedStreamShare = maxEventStreams / 2, 8

// maxNodePolls limits the concurrent long polls of agents. Each node has one.
const maxNodePolls = 16384

// maxHugeOperatorBodies limits concurrent bodies above api.SysinfoBodyLimit (declarations) from
// operators and API keys. Further requests are queued.
const maxHugeOperatorBodies = 2
