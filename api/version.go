package api

import (
	"context"
	"time"
)

// VersionService describes the server.
type VersionService interface {
	// Version returns the server's version, address and CA. It needs no credentials.
	Version(ctx context.Context) (Version, error)
}

// The operations of VersionService, the health probes and the OpenAPI document.
var (
	OpVersion = &Operation{
		Route: "GET /v1/version", Actions: []Action{ActHealth},
		ID: "version", Summary: "Get the server's version, address and CA",
		Limits: Limits{Stores: storesNothing},
	}
	OpHealthz = &Operation{
		Route: "GET /healthz", Actions: []Action{ActHealth},
		ID: "healthz", Summary: "Check that the process is alive",
		Custom: true, Limits: Limits{Stores: storesNothing},
	}
	OpReady = &Operation{
		Route: "GET /readyz", Actions: []Action{ActHealth},
		ID: "readyz", Summary: "Check that the server can handle requests",
		Retry: RetryNever, Custom: true, Limits: Limits{Stores: storesNothing},
	}
	OpOpenAPI = &Operation{
		Route: "GET /openapi.json", Actions: []Action{ActHealth},
		ID: "openapi", Summary: "Get this OpenAPI document",
		Custom: true, Produces: "application/openapi+json", Limits: Limits{Stores: storesNothing},
	}
)

// Version describes a control plane.
type Version struct {
	Version    string `json:"version"`
	Capability int    `json:"capability"`
	// URL and CA are what a machine needs to connect. CA is PEM-encoded, and has several
	// certificates during a rotation. Enrollment tokens carry the fingerprint of the last
	// certificate.
	URL string `json:"url,omitempty"`
	CA  string `json:"ca,omitempty"`
	// Time is the current time on the control plane's clock. The validity periods of the certificates
	// that the control plane issues are based on that clock.
	Time *time.Time `json:"time,omitempty"`
}

// Build is the version of muster's programs, set by the linker.
var Build = "unknown"

// Capability is a program's feature level. Peers compare it instead of version strings. Raise it
// when the control plane has to know whether an agent has a new feature.
const Capability = 15

// MinCapability is the lowest Capability of an agent that the control plane serves.
const MinCapability = 14

// OrdersCapability is the first Capability of agents that take an Order.
const OrdersCapability = 15

// PreviousBootCapability is the first Capability of agents that honor LogRequest.PreviousBoot.
const PreviousBootCapability = 15
