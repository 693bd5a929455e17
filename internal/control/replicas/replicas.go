package replicas

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/presence"
)

func (s *Service) Version(context.Context) (api.Version, error) {
	now := s.Now().UTC()
	return api.Version{Time: &now, Version: api.Build, Capability: api.Capability, URL: s.URL, CA: string(s.Authority.PEM())}, nil
}

// replicaReportInterval is how often a musterd replica updates its row in the table replicas.
const replicaReportInterval = 5 * time.Second

// A replicaSet is this replica's view of all replicas.
type replicaSet struct {
	id, host string

	mu         sync.Mutex
	node       string        // the ID of the node on which this replica runs, or ""
	offset     time.Duration // how far this replica's clock is ahead of the database server's
	reportedAt time.Time     // when this replica last updated its row, by the monotonic clock
	addresses  []string      // the sorted URLs of this replica and the other unexpired ones
	header     string        // the same URLs joined by commas, as the value of api.AddressesHeader
	added      chan struct{} // closed when a new address appears
}

func newReplicaSet(id string) *replicaSet {
	host, _ := os.Hostname() // only informational
	return &replicaSet{id: id, host: host, added: make(chan struct{})}
}

// AddressAdded returns a channel that is closed when a replica with a new address appears.
func (s *Service) AddressAdded() <-chan struct{} {
	s.set.mu.Lock()
	defer s.set.mu.Unlock()
	return s.set.added
}

func (s *replicaSet) clockOffset() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.offset
}

// SetNode records the node on which this replica runs. If the node has changed, the next run of
// syncReplicas saves it in the database.
func (s *Service) SetNode(id string) {
	s.set.mu.Lock()
	defer s.set.mu.Unlock()
	if s.set.node != id {
		s.set.node = id
		s.set.reportedAt = time.Time{} // make a report due
	}
}

func (s *replicaSet) ownNode() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.node
}

// AddressesHeader returns the value of api.AddressesHeader.
func (s *Service) AddressesHeader() string {
	s.set.mu.Lock()
	defer s.set.mu.Unlock()
	return cmp.Or(s.set.header, s.URL)
}

// describeSelf returns a description of this replica, with times by the database server's clock.
func (s *Service) describeSelf(status api.ReplicaStatus) api.Replica {
	offset := s.set.clockOffset()
	return api.Replica{ID: s.set.id, Host: s.set.host, NodeID: s.set.ownNode(), URL: s.URL, Status: status, Version: api.Build,
		StartedAt: s.History.Opened().Add(-offset), LastSeen: s.Now().Add(-offset), ClockOffsetMillis: offset.Milliseconds()}
}

// ReportReplica measures how far this replica's clock is from the database server's, and updates this
// replica's row in the table replicas.
func (s *Service) ReportReplica(ctx context.Context) error {
	offset, err := s.ClockOffset(ctx, s.Now)
	if err != nil {
		return err
	}
	s.set.mu.Lock()
	s.set.offset, s.set.reportedAt = offset, time.Now()
	s.set.mu.Unlock()
	return s.SaveReplica(ctx, s.describeSelf(api.ReplicaRunning))
}

// ReportStopped marks this replica as stopped.
func (s *Service) ReportStopped(ctx context.Context) error {
	if !s.Shared() {
		return nil
	}
	return s.SaveReplica(ctx, s.describeSelf(api.ReplicaStopped))
}

// syncReplicas updates this replica's row when that is due, reads the other replicas' addresses and the
// periods in which they were behind with their work, and deletes the rows of replicas that have expired.
func (s *Service) syncReplicas(ctx context.Context) error {
	set := s.set
	set.mu.Lock()
	due := time.Since(set.reportedAt) >= replicaReportInterval
	set.mu.Unlock()
	if due {
		if err := s.ReportReplica(ctx); err != nil {
			return err
		}
	}
	if err := s.LoadLag(ctx); err != nil {
		return err
	}
	live, expired, err := s.LoadReplicas(ctx)
	if err != nil {
		return err
	}
	s.Presence.SetReplicas(s.describeOthers(live))

	// If there are too many addresses, keep those of the most recently seen replicas. Then sort by address,
	// so that the header does not change with every report.
	slices.SortFunc(live, func(a, b api.Replica) int { return b.LastSeen.Compare(a.LastSeen) })
	addresses := distinctURLs(s.URL, live)
	slices.Sort(addresses)
	set.mu.Lock()
	if slices.ContainsFunc(addresses, func(a string) bool { return a != s.URL && !slices.Contains(set.addresses, a) }) {
		close(set.added)
		set.added = make(chan struct{})
	}
	set.addresses, set.header = addresses, strings.Join(addresses, ",")
	set.mu.Unlock()

	for _, r := range expired {
		if err := s.deleteReplica(ctx, r); err != nil {
			return err
		}
	}
	return nil
}

// describeOthers converts stored replicas, whose times are by the database server's clock, for the presence
// tracker. In the result, LastSeen is by this replica's clock, and StartedAt by the other replica's own.
func (s *Service) describeOthers(all []api.Replica) (others []presence.Replica) {
	offset, now := s.set.clockOffset(), s.Now()
	for _, r := range all {
		lastSeen := r.LastSeen.Add(offset)
		others = append(others, presence.Replica{
			ID: r.ID, StartedAt: r.StartedAt.Add(time.Duration(r.ClockOffsetMillis) * time.Millisecond),
			LastSeen: lastSeen, Silent: now.Sub(lastSeen) >= api.ReplicaSilence,
		})
	}
	return others
}

// distinctURLs returns the given URL followed by those of the replicas, without duplicates, and at most
// api.MaxAddresses in all.
func distinctURLs(first string, replicas []api.Replica) []string {
	all := []string{first}
	for _, r := range replicas {
		if len(all) < api.MaxAddresses && !slices.Contains(all, r.URL) {
			all = append(all, r.URL)
		}
	}
	return all
}

// LoadReplicas returns the other replicas, with times by the database server's clock. A replica is expired
// if it has not reported for api.ReplicaTTL. All others count as live, even if they are stopped or silent.
func (s *Service) LoadReplicas(ctx context.Context) (live, expired []api.Replica, err error) {
	if !s.Shared() {
		return nil, nil, nil
	}
	now := s.Now().Add(-s.set.clockOffset())
	all, err := s.listReplicas(ctx, now)
	if err != nil {
		return nil, nil, err
	}
	for _, r := range all {
		switch {
		case r.ID == s.set.id:
		case now.Sub(r.LastSeen) >= api.ReplicaTTL:
			expired = append(expired, r)
		default:
			live = append(live, r)
		}
	}
	return live, expired, nil
}

// OtherAddresses returns the addresses of the other running replicas. They are for a machine that has no
// credential yet, and so has no other way to learn them.
func (s *Service) OtherAddresses(ctx context.Context) ([]string, error) {
	all, _, err := s.LoadReplicas(ctx)
	if err != nil {
		return nil, err
	}
	running := slices.DeleteFunc(all, func(r api.Replica) bool { return r.Status != api.ReplicaRunning })
	return distinctURLs(s.URL, running)[1:], nil // the first is this replica's own
}

// Replicas returns all replicas including this one, sorted by host, with times by this replica's clock.
func (s *Service) Replicas(ctx context.Context) ([]api.Replica, error) {
	all, _, err := s.LoadReplicas(ctx)
	if err != nil {
		return nil, err
	}
	self := s.describeSelf(api.ReplicaRunning)
	self.Answering = true
	all = append(all, self)
	offset := s.set.clockOffset()
	for i := range all {
		all[i].StartedAt = all[i].StartedAt.Add(offset).UTC()
		all[i].LastSeen = all[i].LastSeen.Add(offset).UTC()
	}
	slices.SortFunc(all, func(a, b api.Replica) int {
		return cmp.Or(cmp.Compare(a.Host, b.Host), cmp.Compare(a.URL, b.URL), cmp.Compare(a.ID, b.ID))
	})
	return all, nil
}

// ID returns a replica's ID, which is a hash of its host name, its state directory and its own database
// login, if it has one. The ID is not stored in a file, because copying the directory would duplicate it.
// The login distinguishes replicas that run as placements of a module, because their nodes may all have
// the same host name.
func ID(dir, login string) string {
	host, _ := os.Hostname()
	if abs, err := filepath.Abs(dir); err == nil {
		dir = abs
	}
	sum := sha256.Sum256([]byte(host + "\x00" + dir + login))
	return hex.EncodeToString(sum[:6])
}

var (
	allReplicasQuery = db.Define("replicas/list", `
SELECT stopped, replica_id AS id, host, url, version, started_at, last_seen, clock_offset_ms AS clock_offset_millis, node_id
FROM replicas
ORDER BY replica_id`)
	saveReplicaQuery = db.Define("replicas/save", `
INSERT INTO replicas (replica_id, host, url, version, started_at, last_seen, clock_offset_ms, stopped, node_id, lag)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)
ON CONFLICT (replica_id) DO UPDATE SET url = $3, version = $4, started_at = $5, last_seen = $6, clock_offset_ms = $7, stopped = $8, node_id = $9, lag = $10`)
	dropReplicaQuery = db.Define("replicas/drop", `DELETE FROM replicas WHERE replica_id = $1 AND last_seen = $2`)
)

// SaveReplica stores r in the list of replicas, together with the periods in which this process was behind
// with its work. The times in r must be by the database server's clock.
func (s *Service) SaveReplica(ctx context.Context, r api.Replica) error {
	var behind []byte
	if periods := s.Presence.Lag.Own(s.Now()); len(periods) > 0 {
		behind, _ = json.Marshal(periods) // cannot fail: a period has only times and strings
	}
	return s.WriteBookkeeping(ctx, "saving a replica's report", saveReplicaQuery,
		r.ID, r.Host, r.URL, r.Version, r.StartedAt, r.LastSeen, r.ClockOffsetMillis, r.Status == api.ReplicaStopped, r.NodeID, string(behind))
}

// deleteReplica deletes a replica, unless it has reported since r was read.
func (s *Service) deleteReplica(ctx context.Context, r api.Replica) error {
	return s.WriteBookkeeping(ctx, "deleting an expired replica", dropReplicaQuery, r.ID, r.LastSeen)
}

// listReplicas returns every stored replica with its status at now, which is by the database
// server's clock.
func (s *Service) listReplicas(ctx context.Context, now time.Time) ([]api.Replica, error) {
	return db.Load(ctx, s.Read, "listing replicas", func(tx *db.ReadTx) ([]api.Replica, error) {
		return FindReplicas(tx, now)
	})
}

// FindReplicas returns every stored replica with its status at the given time, which must be by the
// database server's clock.
func FindReplicas(from db.Querier, now time.Time) ([]api.Replica, error) {
	return db.Collect(from, allReplicasQuery, nil, func(scan db.Scan) (r api.Replica, err error) {
		var stopped bool
		err = scan(&stopped, db.Fields(&r))
		r.Status = api.ReplicaRunning
		if stopped {
			r.Status = api.ReplicaStopped
		} else if now.Sub(r.LastSeen) >= api.ReplicaSilence {
			r.Status = api.ReplicaSilent
		}
		return r, err
	})
}
