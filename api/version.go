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

// Version describes a control plane.
type Version struct {
	Version    string `json:"version"`
	Capability int    `json:"capability"`
	// URL and CA are what a machine needs to connect. CA is PEM-encoded, and has
	// several certificates during a rotation. Enrollment tokens carry the last one's fingerprint.
	URL string `json:"url,omitempty"`
	CA  string `json:"ca,omitempty"`
	// Time is the control plane's clock, which determines the validity of its
	// certificates.
	Time *time.Time `json:"time,omitempty"`
}

// Build is the version of these programs, set by the linker.
var Build = "unknown"

// Capability is a program's feature level, which only ever increases. Peers compare it
// instead of version strings.
//
//	1  netboot, boot bus, setup, claim codes, refresh, heartbeat; LinkService with
//	   six resource kinds, reports and commands
//	2  an unknown resource fails alone, and the rest of the declaration applies
//	3  disks; placement health checks
//	4  pool status; removal of pool members
//	5  replacement of pool members
//	6  a canceled replacement keeps the new disk if it has already taken over
//	7  packages that replace conflicting packages
//	8  probes on request; health of services and containers
//	9  logs; load summaries
//	10 users, groups, symlinks, downloads and archives; absent resources; validation;
//	   reload_on; further container settings
//	11 erasure of disks
//	12 the trust quorum; encrypted data disks
//	13 module commands; virtual machines; disk health; the variables of RabbitMQ and S3 grants
//	14 the network resource; overlay keys; packages without their recommendations; booting from disk
const Capability = 14
