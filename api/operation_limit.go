package api

// Limits bound what the callers of one operation can make the control plane do.
// docs/reference/limits.md lists them, with those that apply to every request.
type Limits struct {
	Body   int64 // bytes of JSON; 0 means DefaultBodyLimit. Blobs have no limit; they are verified by digest.
	Values int   // JSON values; 0 means DefaultValueLimit
	// Objects limits JSON objects further, if it is not 0. An empty one can decode into a large
	// struct, and fail validation once for each required field.
	Objects int
	Queue   Queue
	// Stores says what a caller can make the control plane store, and what bounds that. An operation
	// that an anonymous client, a node or a booter can call must set it, and Body if it has one.
	Stores string
}

// Values of Limits.Body, in bytes.
const (
	DefaultBodyLimit = 1 << 20
	// SmallBodyLimit is for bodies that cannot decode into much, whatever they contain.
	SmallBodyLimit = 4 << 10
	// MediumBodyLimit is the largest body of a node or booter that needs no share of a memory budget.
	MediumBodyLimit = 64 << 10
	// SysinfoBodyLimit is for bodies that carry a machine's sysinfo.
	SysinfoBodyLimit = 6 << 20
	// MirrorBodyLimit allows 400 bytes for each resource of the largest declaration.
	MirrorBodyLimit = 8 << 20
)

// Values of Limits.Values. Decoded JSON can take a hundred times its size in memory.
const (
	DefaultValueLimit = 50_000
	hardwareValues    = 100_000
	mirrorValues      = 400_000 // twenty for each resource of the largest declaration
)

// A Queue is where a request waits for its turn before it is decoded and handled.
type Queue int

const (
	NoQueue        Queue = iota
	NodeQueue            // one request of each node at a time, because it loads the node's stored document
	LargeReadQueue       // the response may be as large as the largest body
	ExpensiveQueue       // an operator's request that reads or plans the whole fleet
)

// Common values of Limits.Stores.
const (
	storesNothing    = "nothing"
	storesToken      = "a token, after a successful login"
	storesUnapproved = "a waiting or conflicting machine, within the storage budget"
	storesNewest     = "the newest document only"
	storesState      = "a change of state, within the audit budget"
)
