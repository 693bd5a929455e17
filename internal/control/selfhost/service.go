// Package selfhost lets musterd run on the nodes of its own fleet.
//
// Guard keeps an operator from removing the last replica or the database. Service chooses the
// nodes that may run a replica, gives each the master key and a database login, revokes that
// login when the node leaves, and follows the database's module to new nodes.
package selfhost

import (
	"muster.internal/internal/control/store"
)

// Service provides the operations for replicas on nodes.
type Service struct{ *store.Store }
