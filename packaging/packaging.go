// Package packaging holds the units, scripts and metadata of the distribution packages.
// Built images use the same agent unit. Nothing here is specific to one installation.
package packaging

import _ "embed"

// HostUnit is the systemd unit of muster-host.
//
//go:embed muster-host.service
var HostUnit string

// RollbackUnit and RollbackTimer check an update of muster-host. HostUnit starts them.
var (
	//go:embed muster-host-rollback.service
	RollbackUnit string
	//go:embed muster-host-rollback.timer
	RollbackTimer string
)
