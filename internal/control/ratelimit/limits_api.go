package ratelimit

import (
	"time"

	"muster.internal/api"
)

// This file declares the limits that the API's routes share. Those of a single route are in its
// api.Operation, and those of every connection and request in limits.go.
// docs/reference/limits.md is generated from all three.

// Limits on the structure of a body.
const (
	MaxValues = api.DefaultValueLimit // JSON values in one list or object, whatever the route allows in total
	MaxDepth  = 64
	// OwnedEntryLimit is the most bytes that one entry may take in an agent's list of the resources
	// that it manages.
	OwnedEntryLimit = 1 << 20
)

// A request body is large if it exceeds LargeBody bytes or LargeValues JSON values, and huge if it
// exceeds HugeBody bytes or MaxValues JSON values.
const (
	LargeBody   = api.MediumBodyLimit
	LargeValues = 2_000
	HugeBody    = api.DefaultBodyLimit
)

// Limits in bytes on the large and the huge request bodies that nodes and booters are sending at the
// same time, counted by their declared sizes. Each Budget is the total, and each Share is what one
// caller may use of it. A body from an anonymous caller counts against its connection instead, so that
// a slow anonymous upload can be disconnected, and cannot block a machine that enrolls with a token.
const (
	LargeBodyBudget, LargeBodyShare = 16 << 20, 4 << 20
	HugeBodyBudget, HugeBodyShare   = 2 * api.MirrorBodyLimit, api.MirrorBodyLimit
)

// HugeResponses limits the responses above HugeBody that nodes have not finished reading. Each
// node may have one.
const HugeResponses = 2

// The numbers of requests that each Queue of the API runs at once.
const (
	AnonymousDecodeSlots = 1 // large bodies of anonymous callers
	LargeDecodeSlots     = 3 // large bodies of nodes and booters
	HugeDecodeSlots      = 1 // huge bodies of nodes and booters, and api.LargeReadQueue
	ExpensiveSlots       = 3 // api.ExpensiveQueue; one is kept for admins, and an admin may hold all but one
	DocumentReadSlots    = 3 // operators' reads of what nodes have uploaded; one is kept for admins, and each caller may hold one
	// QueueRetrySeconds is how long a node is told to wait after its request timed out in a queue.
	QueueRetrySeconds = 10
)

// Limits on log lines for the failed requests of anonymous clients, nodes and booters.
var (
	SourceLogRate = Rate{Interval: 5 * time.Second, Burst: 100}
	TotalLogRate  = Rate{Interval: time.Second, Burst: 1000}
)

// MaxLongPolls limits concurrent long polls. It applies separately to admins, to other operators and API
// keys, to booters, and to anonymous machines waiting for approval, so that none can crowd out the others.
const MaxLongPolls = 4096

// MaxEventStreams limits the concurrent event streams of a process. Admins have a separate limit of the same size.
const MaxEventStreams = 256

// LimitedStreams limits the streams and long polls of all operators who are limited to some nodes, and
// LimitedStreamShare those of one such operator. They keep one team from using up the streams that other
// teams, admins and booters need.
const LimitedStreams, LimitedStreamShare = MaxEventStreams / 2, 8

// MaxNodePolls limits the concurrent long polls of agents. Each node has one.
const MaxNodePolls = 16384

// MaxHugeOperatorBodies limits concurrent bodies above api.SysinfoBodyLimit (declarations) from
// operators and API keys. One slot is kept for admins. Further requests are queued.
const MaxHugeOperatorBodies = 2
