package api

import (
	"context"
	"time"
)

// ReplicaService describes the musterd processes that share a database.
type ReplicaService interface {
	// Replicas returns the replicas that have reported to the database within ReplicaTTL, sorted by host.
	// With SQLite there is exactly one.
	Replicas(ctx context.Context) ([]Replica, error)
}

// OpReplicas is the operation of ReplicaService.
var OpReplicas = &Operation{
	Route: "GET /v1/replicas", Actions: []Action{ActNodeRead},
	ID: "list-replicas", Summary: "List the replicas of the control plane",
}

// A Replica is one musterd process.
type Replica struct {
	ID        string        `json:"id"` // derived from the host name, the state directory and the database login
	Host      string        `json:"host"`
	NodeID    string        `json:"node_id,omitempty"` // the node on which it runs, if it runs on one
	URL       string        `json:"url"`               // advertised address; replicas behind a load balancer share one
	Status    ReplicaStatus `json:"status" enum:"running,silent,stopped"`
	Answering bool          `json:"answering,omitempty"` // this replica answered the request
	Version   string        `json:"version"`
	// StartedAt and LastSeen are given according to the clock of the replica that answered the request.
	StartedAt time.Time `json:"started_at"`
	LastSeen  time.Time `json:"last_seen"`
	// ClockOffsetMillis is how far the replica's clock was ahead of the database server's at
	// LastSeen. It is 0 with SQLite.
	ClockOffsetMillis int64 `json:"clock_offset_ms"`
}

// ReplicaStatus says whether a replica is reporting to the database.
type ReplicaStatus string

const (
	ReplicaRunning ReplicaStatus = "running"
	ReplicaSilent  ReplicaStatus = "silent"  // crashed, frozen or cut off for at least ReplicaSilence
	ReplicaStopped ReplicaStatus = "stopped" // shut down cleanly
)

const (
	// ReplicaSilence is how long a replica may fail to report before it counts as silent.
	ReplicaSilence = 20 * time.Second
	// ReplicaTTL is how long a replica is listed and advertised after its last report, so that
	// clients do not forget a replica that is down for maintenance.
	ReplicaTTL = 24 * time.Hour
)

const (
	// AddressesHeader is set in every response to an authenticated caller. It lists the
	// advertised addresses of the replicas, separated by commas.
	AddressesHeader = "Muster-Addresses"
	// MaxAddresses is the most addresses in AddressesHeader.
	MaxAddresses = 16

	// KeepaliveHeader, set to "1" in a request, asks the server to send the interim response 102 after
	// KeepaliveInterval, and then every 4 to 7 seconds until the final response. A client that hears nothing
	// for 10 seconds can thus tell a frozen replica from a slow request or a long poll.
	KeepaliveHeader   = "Muster-Keepalive"
	KeepaliveInterval = 4 * time.Second
	// SlowKeepalives is the value of KeepaliveHeader that asks for SlowKeepaliveInterval instead.
	// It is for an agent that knows only one address of the control plane, and so cannot fail over. One
	// interim response per long poll is enough for such an agent to notice a dropped connection.
	SlowKeepalives        = "slow"
	SlowKeepaliveInterval = 30 * time.Second
)

// TypeNotStarted is the Problem.Type of a CodeUnavailable error that occurred before the
// operation began. The request had no effect, so it is safe to repeat even if it is not idempotent.
const TypeNotStarted = "urn:muster:problem:not-started"

// TypeBusy is the Problem.Type of a CodeUnavailable error from a limit on concurrent requests. It shows
// that the control plane is reachable, and has accepted the caller's credentials.
const TypeBusy = "urn:muster:problem:busy"
