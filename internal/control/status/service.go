// Package status serves the views that join several features: the fleet's status and metrics, the details of
// nodes and placements, and explanations. It only reads the data. The fleet's status is computed by the
// package of the same name in internal/domain.
package status

import (
	"muster.internal/api"
	"muster.internal/internal/control/burnin"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/erasure"
	"muster.internal/internal/control/grants"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/images"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/software"
	"muster.internal/internal/control/webhooks"
)

// A Service serves the status views on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	keys         *keys.Service
	webhooks     *webhooks.Service
	images       *images.Service
	netboot      *netboot.Service
	quorums      *quorums.Service
	software     *software.Service
	planning     *planning.Service
	registration *registration.Service
	grants       *grants.Service
	hardware     *hardware.Service
	power        *power.Service
	erasure      *erasure.Service
	burnin       *burnin.Service
	nodes        *nodes.Service
	delivery     *delivery.Service

	cache *statusCache
}

// New returns the service.
func New(
	c *core.Core, keys *keys.Service, webhooks *webhooks.Service, images *images.Service,
	netboot *netboot.Service, quorums *quorums.Service, software *software.Service, planning *planning.Service,
	registration *registration.Service, grants *grants.Service, hardware *hardware.Service, power *power.Service,
	erasure *erasure.Service, burnin *burnin.Service, nodes *nodes.Service, delivery *delivery.Service,
) *Service {
	s := &Service{
		Core: c, keys: keys, webhooks: webhooks, images: images, netboot: netboot,
		quorums: quorums, software: software, planning: planning, registration: registration, grants: grants, hardware: hardware,
		power: power, erasure: erasure, burnin: burnin, nodes: nodes, delivery: delivery,
	}
	s.cache = newStatusCache(s)
	s.OnStop(s.cache.close)
	s.Collect(s.collectFleet)
	return s
}

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
