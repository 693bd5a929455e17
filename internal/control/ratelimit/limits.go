package ratelimit

import "time"

// Limits on time, for every route of every listener.
const (
	HeaderTimeout = 10 * time.Second // for each of the PROXY header, the TLS handshake and a request's headers
	BodyTimeout   = 30 * time.Second
	WriteTimeout  = 30 * time.Second // for each WriteChunk bytes of a response
	WriteChunk    = 256 << 10
	IdleTimeout   = 2 * time.Minute
	// HandshakeQueueTimeout is how long a TLS handshake may wait for its turn. It is below the five
	// seconds after which our clients try another replica. Under overload most handshakes wait almost
	// this long, and would be wasted if their clients had already given up.
	HandshakeQueueTimeout = 4 * time.Second
)

// FleetSlots is how many reports and polls of nodes are handled at once. That is enough for the database
// to commit their writes in batches, and few enough that operators and the planner never wait long for
// the CPU or the database.
const FleetSlots = 32

// Limits on one connection.
const (
	MaxHeaderBytes = 32 << 10
	MaxStreams     = 100 // concurrent HTTP/2 requests
)

// Budgets for the estimated memory of connections and their requests; see ConnLimiter.
const (
	ConnectingBudget = 12 << 20  // all connections before their TLS handshake
	AnonymousBudget  = 16 << 20  // all connections after their handshake, until they authenticate
	NodeShare        = 4 << 20   // each node
	BooterShare      = 24 << 20  // each booter key
	OperatorShare    = 256 << 20 // each operator and each other API key

	// ConnectingBudget and AnonymousBudget grow by these amounts for each node that is not connected,
	// so that there is room for the absent nodes to reconnect together.
	ConnectingReserve = 12 << 10
	AnonymousReserve  = 32 << 10

	// UnauthenticatedFileDivisor divides the process's limit on open files to give the maximum number
	// of unauthenticated connections.
	UnauthenticatedFileDivisor = 2
)

// Limits on invalid API keys and operator tokens, from one source and from all together.
var (
	SourceSecretRate = Rate{Interval: 6 * time.Second, Burst: 10}
	TotalSecretRate  = Rate{Interval: time.Second / 20, Burst: 200}
)

// Budgets for audit entries; see AuditLimiter. RepeatedAuditRate counts entries. The others
// count a large entry several times: the size of its detail divided by AuditUnit, rounded up.
var (
	RepeatedAuditRate   = Rate{Interval: time.Minute, Burst: 100} // one action of one caller on one subject
	NodeAuditRate       = Rate{Interval: 30 * time.Second, Burst: 5_000}
	BooterAuditRate     = Rate{Interval: time.Second, Burst: 200_000}
	MaintainerAuditRate = Rate{Interval: 5 * time.Second, Burst: 50_000} // enough to drain and reboot a large fleet
	SourceAuditRate     = Rate{Interval: 10 * time.Second, Burst: 5_000}
	AnonymousAuditRate  = Rate{Interval: time.Second, Burst: 50_000} // all sources together
)

// AuditUnit is the number of bytes of an audit entry's detail that count as one more entry.
const AuditUnit = 1 << 10

// Budgets, in bytes, for what the database stores about machines that nobody has approved.
const (
	SourceStorage    = 16 << 20  // each anonymous source
	AnonymousStorage = 128 << 20 // all anonymous sources together
	BooterStorage    = 128 << 20 // each booter
	// MinMachineStorage is the least that one machine counts against a budget. The budgets therefore
	// also limit the number of machines, so that neither anonymous clients nor a single booter can use
	// up the fleet's limit on unapproved machines.
	MinMachineStorage = 16 << 10
	// A machine whose report is larger than LargeMachineStorage is stored only if no more than a
	// quarter of the budget is then in use. A few inflated reports thus cannot keep ordinary machines out.
	LargeMachineStorage = 128 << 10
)

// MaxLoginWait is how long a login from a throttled address waits for its turn. It is below
// our clients' timeout.
const MaxLoginWait = 25 * time.Second
