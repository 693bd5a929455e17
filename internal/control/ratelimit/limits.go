package ratelimit

import "time"

// Limits on time, for every route of every listener.
const (
	HeaderTimeout = 10 * time.Second // for each of the PROXY header, the TLS handshake and a request's headers
	BodyTimeout   = 30 * time.Second
	WriteTimeout  = 30 * time.Second // for each WriteChunk bytes of a response
	WriteChunk    = 256 << 10
	IdleTimeout   = 2 * time.Minute
	// HandshakeQueueTimeout is half of our clients' handshake timeout. A client that has
	// waited longer is likely to give up before the handshake completes.
	HandshakeQueueTimeout = 5 * time.Second
)

// Limits on one connection.
const (
	MaxHeaderBytes = 32 << 10
	MaxStreams     = 100 // concurrent HTTP/2 requests
)

// Budgets for the estimated memory of connections and their requests; see ConnLimiter.
const (
	ConnectingBudget = 12 << 20  // all connections before their TLS handshake
	AnonymousBudget  = 20 << 20  // all connections after it, until they authenticate
	NodeShare        = 4 << 20   // each node
	BooterShare      = 24 << 20  // each booter key
	OperatorShare    = 256 << 20 // each operator and each other API key

	// UnauthenticatedFileDivisor limits unauthenticated connections to this fraction of the
	// limit on open files.
	UnauthenticatedFileDivisor = 2
)
