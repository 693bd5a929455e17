package api

// Limits bound what the callers of one operation can make the control plane do.
// docs/reference/limits.md lists them, together with the limits that apply to every request.
type Limits struct {
	Body   int64 // most bytes in a JSON request body; 0 means DefaultBodyLimit. Uploaded blobs have no size limit.
	Values int   // most JSON values in the request body; 0 means DefaultValueLimit
	// Objects is the most JSON objects in the body, or 0 if only Values limits them. Objects need a
	// limit of their own because even an empty object can decode into a large struct, and fail
	// validation once for each required field.
	Objects int
	Queue   Queue
	// Stores describes, for the documentation, what a caller can make the control plane store, and
	// what bounds the amount. An operation that an anonymous client, a node or a booter can call
	// must set Stores. If such an operation has a request body, it must also set Body.
	Stores string
}

// Values of Limits.Body, in bytes.
const (
	DefaultBodyLimit = 1 << 20
	// SmallBodyLimit is so small that a body needs little memory when decoded, whatever it
	// contains.
	SmallBodyLimit = 4 << 10
	// MediumBodyLimit is the largest body that a node or booter can send without taking a share of
	// the memory budget for large requests.
	MediumBodyLimit = 64 << 10
	// SysinfoBodyLimit is for bodies that carry a machine's sysinfo.
	SysinfoBodyLimit = 6 << 20
	// MirrorBodyLimit is for bodies with an entry for each resource of a node, such as apply
	// reports. It allows 400 bytes for each resource of the largest declaration.
	MirrorBodyLimit = 8 << 20
)

// Values of Limits.Values. Decoded JSON can take a hundred times its size in memory.
const (
	DefaultValueLimit = 50_000
	pollValues        = 2_000 // a poll with more would hold a slot for decoding while it waits
	hardwareValues    = 100_000
	mirrorValues      = 400_000 // twenty for each resource of the largest declaration
)

// A Queue is where a request waits for its turn before it is decoded and handled.
type Queue int

const (
	NoQueue        Queue = iota
	NodeQueue            // one request per node at a time, because each loads a document that the node uploaded earlier
	LargeReadQueue       // a read whose response may need as much memory as the largest request body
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
