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

// Version is what a server says of itself.
type Version struct {
	Version    string `json:"version"`
	Capability int    `json:"capability"`
	// URL and CA are what a machine needs to reach this control plane: CA is
	// PEM, its fingerprint is what tokens carry.
	URL string `json:"url,omitempty"`
	CA  string `json:"ca,omitempty"`
	// Time is what the control plane's clock says: its certificates go by it.
	Time *time.Time `json:"time,omitempty"`
}

// Build is the version of these programs, set by the linker.
var Build = "unknown"

// Capability is what a program can do, as one number that only grows; peers
// compare it instead of versions.
//
//	1  first life: netboot, boot bus, setup, claim door, refresh, heartbeat; and
//	   the link: declarations of six kinds, reports, orders
//	2  what a host does not know of a declaration fails alone, and the rest applies
//	3  disks; checks of placements, and their health over the link
//	4  how the machine's pool is, and disks that leave it
//	5  disks that take the place of others in it
//	6  a disk that is withdrawn stays if it has taken the other's place
//	7  packages that replace conflicting packages
const Capability = 7
