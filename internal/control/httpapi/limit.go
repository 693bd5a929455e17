package httpapi

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// This file declares the limits of single routes. Those of every connection and request
// are in ratelimit/limits.go. docs/reference/limits.md is generated from both.

// Request body limits in bytes. Blobs have no limit; they are verified by digest.
const (
	bodyLimit    = 1 << 20
	sysinfoLimit = 6 << 20
	loginLimit   = 4 << 10
	// ssoFinishLimit leaves room for authorization and device codes, which some providers
	// make several kilobytes long.
	ssoFinishLimit = 16 << 10
	// mirrorLimit allows 400 bytes for each resource of the largest declaration.
	mirrorLimit = 8 << 20
	// ownedEntryLimit applies to one resource in a list of owned resources.
	ownedEntryLimit = 1 << 20
	// traceLimit exceeds the largest batch of boot traces. Each trace has up to 16 steps,
	// each with a decision and two base64-encoded packets of 640 bytes.
	traceLimit = 8 << 20
)

// Limits on the structure of a body. Decoded JSON can take a hundred times its size in
// memory.
const (
	maxValues      = 50_000 // in a body, unless its route allows more, and always in one list or object
	maxDepth       = 64
	hardwareValues = 100_000
	mirrorValues   = 400_000 // twenty for each resource of the largest declaration
	reportObjects  = 120_000 // an agent's report reaches mirrorValues first
)

// routeLimits are the limits of one route.
type routeLimits struct {
	body   int64 // bytes; 0 if the route reads no body
	values int   // JSON values; 0 means maxValues
	// objects limits JSON objects further, if it is not 0. An empty one can decode into a large
	// struct, and fail validation once for each required field.
	objects int
	queue   queueKind
	stores  string // what a caller can make the control plane store, and what bounds that
}

// A queueKind selects the queue in which a request waits before it is decoded and handled.
type queueKind int

const (
	noQueue        queueKind = iota
	nodeQueue                // one request of each node at a time, because it loads the node's stored document
	largeReadQueue           // the response may be as large as the largest body
	expensiveQueue           // an operator's request that reads or plans the whole fleet
)

const (
	storesNothing    = "nothing"
	storesToken      = "a token, after a successful login"
	storesUnapproved = "a waiting or conflicting machine, within the storage budget"
	storesNewest     = "the newest document only"
	storesState      = "a change of state, within the audit budget"
)

// limitsByRoute has an entry, by operation ID, for every route that an anonymous client, a
// node or a booter can call. TestEveryExposedRouteHasLimits enforces that.
var limitsByRoute = map[string]routeLimits{
	"healthz":           {stores: storesNothing},
	"readyz":            {stores: storesNothing},
	"openapi":           {stores: storesNothing},
	"version":           {stores: storesNothing},
	"get-login-methods": {stores: storesNothing},
	"login":             {body: loginLimit, stores: storesToken},
	"start-sso-login":   {body: loginLimit, stores: storesNothing},
	"finish-sso-login":  {body: ssoFinishLimit, stores: storesToken},
	"register":          {body: bodyLimit, stores: storesUnapproved},
	"register-status":   {stores: "one key, after approval"},
	"confirm-stopped":   {body: loginLimit, stores: "one audit entry for each expunged node"},
	"enroll":            {body: bodyLimit, stores: "one machine for each token"},

	"register-erasure-key":   {body: loginLimit, stores: storesState},
	"report-machine-erasure": {body: largeBody, stores: "the progress and the results of a machine's approved erasure"},

	"refresh":              {body: sysinfoLimit, values: hardwareValues, queue: nodeQueue, stores: "the newest sysinfo and 50 inventories"},
	"heartbeat":            {body: loginLimit, stores: "the time"},
	"link-certificate":     {body: loginLimit, stores: "an audit entry, within the audit budget"},
	"link-next":            {body: loginLimit, stores: storesNewest},
	"link-key":             {stores: "one key, after a rekey command"},
	"link-report":          {body: mirrorLimit, values: mirrorValues, objects: reportObjects, queue: nodeQueue, stores: "two reports"},
	"link-profile":         {body: bodyLimit, queue: nodeQueue, stores: storesNewest},
	"link-hardware":        {body: bodyLimit, values: hardwareValues, queue: nodeQueue, stores: "50 inventories, 1,024 former disks and 4,096 foreign workloads"},
	"link-set-owned":       {body: mirrorLimit, values: mirrorValues, queue: nodeQueue, stores: storesNewest},
	"link-set-health":      {body: bodyLimit, queue: nodeQueue, stores: storesNewest},
	"link-set-digests":     {body: mirrorLimit, queue: nodeQueue, stores: storesNewest},
	"link-logs":            {body: api.MaxLogUpload, stores: "lines that a reader requested, until they are read"}, // at most largeBody, so logs never delay reports
	"link-erasure":         {body: largeBody, stores: "the progress and the result of an approved erasure"},
	"link-quorum":          {body: api.MaxQuorumReportSize, queue: nodeQueue, stores: storesNewest},
	"link-replica":         {body: loginLimit, stores: "one database login, and an audit entry within the audit budget, if an admin has allowed the node"},
	"link-replica-program": {stores: storesNothing},
	"link-package":         {stores: storesNothing},
	"link-package-file":    {stores: storesNothing},
	"link-owned":           {queue: largeReadQueue, stores: storesNothing},

	"booter-feed":        {stores: "the booter's position"},
	"booter-sightings":   {body: bodyLimit, objects: 2_000, stores: "5,000 unknown NICs for each booter, and 10,000 in total"},
	"booter-traces":      {body: traceLimit, objects: 10_000, stores: "20,000 traces in total, of at most 48 KiB each, trimmed every minute"},
	"booter-status":      {body: bodyLimit, stores: storesNewest},
	"announce":           {body: sysinfoLimit, stores: storesUnapproved},
	"survey":             {body: bodyLimit, values: hardwareValues, stores: storesUnapproved},
	"session-changed":    {body: largeBody, stores: storesState},
	"take-bundle":        {body: loginLimit, stores: storesState},
	"report-progress":    {body: bodyLimit, stores: "the first and last lines of an approved setup"},
	"setup-complete":     {body: bodyLimit, stores: storesState},
	"setup-failed":       {body: bodyLimit, stores: storesState},
	"take-root-password": {body: loginLimit, stores: storesState},
	"get-image":          {stores: storesNothing},
	"has-blob":           {stores: storesNothing},
	"get-blob":           {stores: storesNothing},
}

// expensiveRoutes lists the operations of expensiveQueue.
var expensiveRoutes = []string{"plan", "explain", "diff-blueprint", "export", "verify-audit"}

// A body is large if it exceeds largeBody bytes or largeValues values, and huge if it exceeds
// bodyLimit or maxValues.
const (
	largeBody   = 64 << 10
	largeValues = 2_000
)

// Budgets for the large and the huge bodies that nodes and booters are sending, by declared
// size. The bodies of anonymous callers count towards their connections instead, where a
// slow one is evicted and cannot keep a token from enrolling.
const (
	largeBodyBudget, largeBodyShare = 16 << 20, 4 << 20
	hugeBodyBudget, hugeBodyShare   = 2 * mirrorLimit, mirrorLimit
)

// hugeResponses limits the responses above bodyLimit that nodes have not finished reading. Each
// node may have one.
const hugeResponses = 2

// Slots of the queues. Callers take turns.
const (
	anonymousDecodeSlots = 1 // large bodies of anonymous callers
	largeDecodeSlots     = 3 // large bodies of nodes and booters
	hugeDecodeSlots      = 1 // their huge bodies, and largeReadQueue
	expensiveSlots       = 3 // expensiveQueue; one caller may hold all but one
	queueTimeout         = 20 * time.Second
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

// maxNodePolls limits the concurrent long polls of agents. Each node has one.
const maxNodePolls = 16384

// maxHugeOperatorBodies limits concurrent bodies above sysinfoLimit (declarations) from
// operators and API keys. Further requests are queued.
const maxHugeOperatorBodies = 2
