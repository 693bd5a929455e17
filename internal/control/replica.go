package control

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/ctxtime"
)

// Replicas that share a database list themselves in it, so that clients can learn all
// addresses from any of them. The list also shows whether a node runs the last one.

// replicaReportInterval is how often a replica updates its own row.
const replicaReportInterval = 5 * time.Second

// A replicaSet is this replica's view of all replicas.
type replicaSet struct {
	id, host string

	mu         sync.Mutex
	node       string        // on which this replica runs, or ""
	offset     time.Duration // of this replica's clock from the database server's
	reportedAt time.Time     // by the monotonic clock
	addresses  []string      // of all listed replicas
	header     string        // addresses, as api.AddressesHeader
	added      chan struct{} // closed when a new address appears
}

// newReplicaSet identifies this replica by its host and state directory, which it has locked.
// An ID in a file would be duplicated along with the directory. A database login of its own
// tells it from the module's other replicas, whose nodes may all have one host name.
func newReplicaSet(dir, login string) *replicaSet {
	host, _ := os.Hostname() // only informational
	if abs, err := filepath.Abs(dir); err == nil {
		dir = abs
	}
	sum := sha256.Sum256([]byte(host + "\x00" + dir + login))
	return &replicaSet{id: hex.EncodeToString(sum[:6]), host: host, added: make(chan struct{})}
}

// addressAdded returns a channel that is closed when a replica with a new address appears.
func (s *replicaSet) addressAdded() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.added
}

func (s *replicaSet) clockOffset() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.offset
}

// setNode records this replica's node. A change is reported at the next tick.
func (s *replicaSet) setNode(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.node != id {
		s.node, s.reportedAt = id, time.Time{}
	}
}

func (s *replicaSet) ownNode() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.node
}

// addressesHeader returns the value of api.AddressesHeader.
func (c *Control) addressesHeader() string {
	c.replicas.mu.Lock()
	defer c.replicas.mu.Unlock()
	return cmp.Or(c.replicas.header, c.url)
}

// describeSelf returns this replica, with times by the database server's clock.
func (c *Control) describeSelf(status api.ReplicaStatus) api.Replica {
	offset := c.replicas.clockOffset()
	return api.Replica{ID: c.replicas.id, Host: c.replicas.host, NodeID: c.replicas.ownNode(), URL: c.url, Status: status, Version: api.Build,
		StartedAt: c.opened.Add(-offset), LastSeen: c.now().Add(-offset), ClockOffsetMillis: offset.Milliseconds()}
}

// reportReplica measures this replica's clock and updates its row.
func (c *Control) reportReplica(ctx context.Context) error {
	offset, err := c.store.ClockOffset(ctx, c.now)
	if err != nil {
		return err
	}
	c.replicas.mu.Lock()
	c.replicas.offset, c.replicas.reportedAt = offset, time.Now()
	c.replicas.mu.Unlock()
	return c.store.SaveReplica(ctx, c.describeSelf(api.ReplicaRunning))
}

// reportStopped marks this replica as stopped, if it has ever reported.
func (c *Control) reportStopped(ctx context.Context) error {
	if c.server == nil || !c.store.Shared() {
		return nil
	}
	return c.store.SaveReplica(ctx, c.describeSelf(api.ReplicaStopped))
}

// runReplicaSync keeps the list of replicas current until ctx is done.
func (c *Control) runReplicaSync(ctx context.Context) {
	for c.store.Shared() {
		if err := c.syncReplicas(ctx); err != nil && ctx.Err() == nil {
			c.log.Warn("cannot update the list of replicas; will retry", "error", err)
		} else if err := errors.Join(c.followDatabase(ctx), c.acceptMasterKey(ctx)); err != nil && ctx.Err() == nil {
			c.log.Warn("cannot follow the database's servers and master key; will retry", "error", err)
		}
		if ctxtime.Sleep(ctx, tickInterval) != nil {
			return
		}
	}
}

// syncReplicas reports this replica when that is due, and reads the others' addresses.
func (c *Control) syncReplicas(ctx context.Context) error {
	s := c.replicas
	s.mu.Lock()
	due := time.Since(s.reportedAt) >= replicaReportInterval
	s.mu.Unlock()
	if due {
		if err := c.reportReplica(ctx); err != nil {
			return err
		}
	}
	live, expired, err := c.loadReplicas(ctx)
	if err != nil {
		return err
	}
	// Keep the most recently seen if there are too many, but in a stable order.
	slices.SortFunc(live, func(a, b api.Replica) int { return b.LastSeen.Compare(a.LastSeen) })
	addresses := distinctURLs(c.url, live)
	slices.Sort(addresses)
	s.mu.Lock()
	if slices.ContainsFunc(addresses, func(a string) bool { return a != c.url && !slices.Contains(s.addresses, a) }) {
		close(s.added)
		s.added = make(chan struct{})
	}
	s.addresses, s.header = addresses, strings.Join(addresses, ",")
	s.mu.Unlock()
	for _, r := range expired {
		if err := c.store.DeleteReplica(ctx, r); err != nil {
			return err
		}
	}
	return nil
}

// distinctURLs returns first and the addresses of replicas, up to api.MaxAddresses in all.
func distinctURLs(first string, replicas []api.Replica) []string {
	all := []string{first}
	for _, r := range replicas {
		if len(all) < api.MaxAddresses && !slices.Contains(all, r.URL) {
			all = append(all, r.URL)
		}
	}
	return all
}

// loadReplicas returns the other replicas, with times by the database server's clock.
func (c *Control) loadReplicas(ctx context.Context) (live, expired []api.Replica, err error) {
	if !c.store.Shared() {
		return nil, nil, nil
	}
	now := c.now().Add(-c.replicas.clockOffset())
	all, err := c.store.ListReplicas(ctx, now)
	for _, r := range all {
		switch {
		case r.ID == c.replicas.id:
		case now.Sub(r.LastSeen) >= api.ReplicaTTL:
			expired = append(expired, r)
		default:
			live = append(live, r)
		}
	}
	return live, expired, err
}

// otherAddresses returns the addresses of the other running replicas, for a machine that
// cannot learn them before it has a credential.
func (c *Control) otherAddresses(ctx context.Context) ([]string, error) {
	all, _, err := c.loadReplicas(ctx)
	running := slices.DeleteFunc(all, func(r api.Replica) bool { return r.Status != api.ReplicaRunning })
	return distinctURLs(c.url, running)[1:], err
}

func (s session) Replicas(ctx context.Context) ([]api.Replica, error) {
	all, _, err := s.loadReplicas(ctx)
	if err != nil {
		return nil, err
	}
	self := s.describeSelf(api.ReplicaRunning)
	self.Answering = true
	all = append(all, self)
	offset := s.replicas.clockOffset()
	for i := range all {
		all[i].StartedAt, all[i].LastSeen = all[i].StartedAt.Add(offset).UTC(), all[i].LastSeen.Add(offset).UTC()
	}
	slices.SortFunc(all, func(a, b api.Replica) int {
		return cmp.Or(cmp.Compare(a.Host, b.Host), cmp.Compare(a.URL, b.URL), cmp.Compare(a.ID, b.ID))
	})
	return all, nil
}

func (c *Control) followDatabase(ctx context.Context) error {
	hosts, err := c.store.FollowDatabase(ctx, c.now(), c.cfg.Dir, c.cfg.Store)
	if hosts != nil {
		c.log.Info("the database's servers have changed", "hosts", hosts)
	}
	return err
}
