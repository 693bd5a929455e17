// Package packaging holds the units, scripts and metadata of the distribution packages.
// Built images use the same agent unit. Nothing here is specific to one installation.
package packaging

import _ "embed"

// HostUnit is the systemd unit of muster-host.
//
//go:embed muster-host.service
var HostUnit string
