// Package replicas keeps the list of the replicas that share a database, so that clients can learn all
// addresses from any of them. The list also shows whether a node runs the only remaining replica.
package replicas

import (
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/task"
)

// A Service maintains this replica's entry in the database's list of replicas, and a copy of the other
// entries. It is safe for concurrent use.
type Service struct {
	*core.Core

	set *replicaSet
}

// New returns the service, and adds its tasks to c.
func New(c *core.Core) *Service {
	s := &Service{Core: c}
	s.set = newReplicaSet(s.Self.ReplicaID)
	if s.Shared() {
		s.Tasks.Add(task.Task{
			Name: "replicas", Interval: task.Tick, Run: s.syncReplicas, AtStart: true,
			DuringRecovery: true, // admins need the replicas' addresses during the recovery from a backup too
			Failure:        "cannot update the list of replicas; will retry",
		})
	}
	return s
}
