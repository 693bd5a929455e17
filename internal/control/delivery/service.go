// Package delivery manages what passes between the control plane and agents: polls, declarations,
// reports, commands, logs and guests' serial consoles.
package delivery

import (
	"cmp"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/grants"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/replicas"
	"muster.internal/internal/control/secrets"
	"muster.internal/internal/control/task"
)

// A Service serves the agents that are connected to one replica of musterd. It is safe for concurrent use.
type Service struct {
	*core.Core
	secrets  *secrets.Service
	replicas *replicas.Service
	auth     *auth.Service
	keys     *keys.Service
	netboot  *netboot.Service
	quorums  *quorums.Service
	planning *planning.Service
	grants   *grants.Service
	power    *power.Service
	nodes    *nodes.Service

	outageAfter time.Duration
	flaps       *flapTracker // limits health events per node
	generations generationCache
	renewals    pendingRenewals
	idle        idleCache
	shared      *sharedCache
	outageLull  atomic.Pointer[lull] // see emitOutages

	keepWatching sync.Once // see longPoll.subscribe
}

// New returns the service, and adds its background tasks to c. outageAfter is how long a node may be
// silent before the event node.outage_began is raised; zero means DefaultOutageAfter.
func New(
	c *core.Core, outageAfter time.Duration, secrets *secrets.Service, replicas *replicas.Service, auth *auth.Service,
	keys *keys.Service, netboot *netboot.Service, quorums *quorums.Service, planning *planning.Service,
	grants *grants.Service, power *power.Service, nodes *nodes.Service,
) *Service {
	s := &Service{
		Core: c, secrets: secrets, replicas: replicas, auth: auth, keys: keys, netboot: netboot,
		quorums: quorums, planning: planning, grants: grants, power: power, nodes: nodes,
	}
	s.outageAfter = cmp.Or(outageAfter, DefaultOutageAfter)
	planning.ControlOwnRollout = controlOwnRollout
	s.flaps = newFlapTracker()
	s.History.OnChange(s.generations.clear)
	s.History.OnChange(s.idle.AllChanged)
	s.Watcher.Listen(&s.idle)
	s.shared = newSharedCache(c.Metrics)
	s.Watcher.Observe(s.wakePolls)
	s.Watcher.Observe(s.followTarget)
	s.Tasks.Add(task.Task{
		Name: "contacts", Interval: presence.FlushInterval, Run: s.flushContacts,
		DuringRecovery: true, // an admin's review of the recovery shows which nodes are connected
		Failure:        "cannot save last-seen times and agents' connection states; will retry",
	})
	s.Tasks.Add(task.Task{
		Name: "drift", Interval: 10 * time.Minute, Run: s.ForgetDrift,
		Failure: "cannot forget the drift that agents have corrected; will retry",
	})
	return s
}

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
