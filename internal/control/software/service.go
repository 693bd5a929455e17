// Package software stores the packages and pending updates that nodes report, and answers questions about them.
// A node's api.SoftwareSummary is among its mirrors. It names a list, which is stored once for all nodes that have it.
package software

import (
	"sync"

	"muster.internal/api"
	"muster.internal/internal/control/core"
)

// A Service is the feature on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core

	mu       sync.Mutex
	compared map[comparison][]api.PackageUpdate // those of the last CompareImages
}

// New returns the service.
func New(c *core.Core) *Service { return &Service{Core: c} }
