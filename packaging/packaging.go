// Package packaging holds the units, scripts and metadata of the distribution packages.
// The boot images that muster builds use the same systemd unit for the agent as the packages do. Nothing
// here is specific to one installation.
package packaging

import _ "embed"

// HostUnit is the systemd unit of muster-host.
//
//go:embed muster-host.service
var HostUnit string

// RollbackUnit and RollbackTimer are the systemd units that check an update of muster-host, and roll it
// back if it has failed. HostUnit starts them.
var (
	//go:embed muster-host-rollback.service
	RollbackUnit string
	//go:embed muster-host-rollback.timer
	RollbackTimer string
)
