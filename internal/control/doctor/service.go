// Package doctor runs the checks of muster doctor, and exports their results as metrics.
package doctor

import (
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/images"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/control/replicas"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/status"
)

// Config holds the settings of this replica that a diagnosis reports.
type Config struct {
	Listen       string
	Names        []string
	SingleSignOn bool
}

// A Service runs the checks on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	cfg      Config
	replicas *replicas.Service
	selfhost *selfhost.Service
	images   *images.Service
	netboot  *netboot.Service
	delivery *delivery.Service
	recovery *recovery.Service
	status   *status.Service
}

// New returns the service.
func New(
	c *core.Core, cfg Config, replicas *replicas.Service, selfhost *selfhost.Service, images *images.Service,
	netboot *netboot.Service, delivery *delivery.Service, recovery *recovery.Service, status *status.Service,
) *Service {
	s := &Service{
		Core: c, cfg: cfg, replicas: replicas, selfhost: selfhost, images: images,
		netboot: netboot, delivery: delivery, recovery: recovery, status: status,
	}
	s.Collect(newDoctorCollector(s))
	return s
}
