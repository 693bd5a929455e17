// Package software stores the packages and pending updates that nodes report, and answers questions about them.
//
// Each node's api.SoftwareSummary is stored in the table node_mirrors. The summary has the digest of the node's
// package list, and each distinct list is stored only once.
package software

import (
	"sync"

	"muster.internal/api"
	"muster.internal/internal/control/core"
)

// A Service answers queries about the nodes' software on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core

	mu       sync.Mutex
	compared map[comparison][]api.PackageUpdate // caches the results of the last call of CompareImages
}

// New returns the service.
func New(c *core.Core) *Service { return &Service{Core: c} }
