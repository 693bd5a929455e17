// Package selfhost lets musterd run on the nodes of its own fleet.
//
// Guard keeps an operator from removing the last replica or the database. Service chooses the
// nodes that may run a replica, gives each the master key and a database login, revokes that
// login when the node leaves, and updates the database's addresses when the module that runs the
// database moves to other nodes.
package selfhost

import (
	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/replicas"
	"muster.internal/internal/control/task"
)

// Config holds the settings of the service.
type Config struct {
	Store string // the configured location of the database
}

// A Service manages the nodes that run musterd. Each replica has one. It is safe for concurrent use.
type Service struct {
	*core.Core
	cfg      Config
	replicas *replicas.Service
	keys     *keys.Service
}

// New returns the service, and adds its tasks to c.
func New(c *core.Core, cfg Config, replicas *replicas.Service, keys *keys.Service) *Service {
	s := &Service{Core: c, cfg: cfg, replicas: replicas, keys: keys}
	s.Collect(s.collectKeyHolders)
	s.Tasks.Add(task.Task{
		Name: "key-holders", Interval: task.Tick, Run: s.SyncKeyHolders,
		Failure: "cannot update the nodes that have the master key; will retry",
	})
	if s.Shared() {
		s.Tasks.Add(task.Task{
			Name: "database-hosts", Interval: task.Tick, Run: s.followDatabase, AtStart: true,
			DuringRecovery: true, // the database must stay reachable
			Failure:        "cannot follow the database's servers; will retry",
		})
	}
	return s
}

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
