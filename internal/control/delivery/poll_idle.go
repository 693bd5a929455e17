package delivery

import (
	"strings"
	"sync"
	"time"

	"muster.internal/api"
)

// maxIdleAge is how long a node's polls may go without a query. Every change for a node should end that
// period at once, so the limit only bounds the delay of a change that the audit log does not reveal.
const maxIdleAge = 10 * time.Minute

// An idleCache remembers the nodes for which the database had nothing at their last check. A waiting poll
// relies on the change feed to tell it of changes. The cache extends that to the pause between two polls,
// so that the next poll of an idle node needs no query. It is a feed.Listener.
type idleCache struct {
	mu     sync.Mutex
	checks map[string]*idleCheck // by the node's ID, and also by the UUID of its machine
}

// An idleCheck is one check of the database for a node's updates.
type idleCheck struct {
	nodeID, serverUUID string
	agent              agentState
	generation         int64     // of the node's latest declaration
	validUntil         time.Time // zero unless the check has ended and found nothing
}

// An agentState is the part of a poll that Check compares with the database when the node has no work.
type agentState struct {
	generation                    int64
	burnIn, quorum, sshKeysDigest string
	pause                         api.PauseVersion
}

func agentStateOf(p *api.LinkPoll) agentState {
	return agentState{p.CurrentGeneration, p.BurnIn, p.Quorum, p.SSHKeysDigest, p.Pause.PauseVersion}
}

// find reports whether the database is known to have nothing for a poll, and if so returns the generation
// of the node's latest declaration.
func (c *idleCache) find(nodeID string, p *api.LinkPoll) (generation int64, isIdle bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	check := c.checks[nodeID]
	if check == nil || p.Missed || len(p.Orders) > 0 {
		return 0, false
	}
	return check.generation, check.agent == agentStateOf(p) && time.Now().Before(check.validUntil)
}

// begin records that a check is about to read the database. A change that arrives from now on removes the
// check from the cache, so that confirm cannot store an outdated result.
func (c *idleCache) begin(by api.Caller, p *api.LinkPoll) *idleCheck {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.checks == nil {
		c.checks = map[string]*idleCheck{}
	}
	check := &idleCheck{nodeID: by.NodeID, serverUUID: by.ServerUUID, agent: agentStateOf(p)}
	c.checks[by.NodeID], c.checks[by.ServerUUID] = check, check
	return check
}

// confirm records that a check has found nothing.
func (c *idleCache) confirm(check *idleCheck, generation int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	check.generation, check.validUntil = generation, time.Now().Add(maxIdleAge)
}

// Changed forgets the node that the subject of an audit entry, or a bare node ID, concerns. Entries that
// wake no poll count too, because some of them change what the node's next poll must find.
func (c *idleCache) Changed(subject string) {
	kind, id, hasKind := strings.Cut(subject, "/")
	if !hasKind {
		id = subject
	}
	if kind == "disk" { // an encrypted disk makes its node need a quorum, and the subject names no node
		c.AllChanged()
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if check := c.checks[id]; check != nil {
		delete(c.checks, check.nodeID)
		delete(c.checks, check.serverUUID)
	}
}

// AllChanged forgets every node.
func (c *idleCache) AllChanged() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.checks = nil
}
