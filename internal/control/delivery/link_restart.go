package delivery

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/inventory"
)

// findLink returns a node's stored connection state, updated with the node's polls that this replica has
// seen but not yet stored. It returns nil if the node has never connected.
func (s *Service) findLink(ctx context.Context, nodeID string) (*api.NodeLink, error) {
	stored, err := db.Load(ctx, s.Read, "reading a node's connection", func(r *db.ReadTx) (*api.NodeLink, error) {
		return store.FindLink(r, nodeID)
	})
	if err != nil {
		return nil, err
	}
	return s.withUnsavedPolls(nodeID, stored), nil
}

func (s *Service) withUnsavedPolls(nodeID string, stored *api.NodeLink) *api.NodeLink {
	n := api.Node{ID: nodeID, Link: stored}
	s.MarkConnected(&n)
	return n.Link
}

var returnQuery = db.Define("links/return", `
SELECT COALESCE((SELECT max(generation) FROM declarations WHERE node_id = $1), 0),
 EXISTS (SELECT 1 FROM node_holds WHERE node_id = $1), `+store.LinkColumns+`
FROM node_links WHERE node_id = $1`)

// A nodeReturn is what the database has about a node that has been connected before. After a restart of the
// control plane the whole fleet returns at once, so one query answers all that a usual return needs.
type nodeReturn struct {
	issued  int64 // the generation of the node's latest declaration
	hasHold bool  // the node has a row in node_holds
	link    *api.NodeLink
}

// findReturn returns nil if this replica knows the generation in the poll, or if the node has never connected.
func (s *Service) findReturn(ctx context.Context, nodeID string, p api.LinkPoll) (*nodeReturn, error) {
	if s.generations.covers(nodeID, p.CurrentGeneration) {
		return nil, nil
	}
	return db.Load(ctx, s.Read, "reading a node's connection", func(r *db.ReadTx) (*nodeReturn, error) {
		stored, _, err := db.CollectOne(r, returnQuery, []any{nodeID}, func(scan db.Scan) (_ *nodeReturn, err error) {
			n := new(nodeReturn)
			n.link, err = store.ScanLink(db.WithColumns(scan, &n.issued, &n.hasHold))
			return n, err
		})
		return stored, err
	})
}

// trackPoll records the start of an agent's long poll. It writes a node's first connection to the database
// at once, because commands are refused for a node without a stored connection state. It also writes a
// restart of the node at once, unless the poll shows that the stored health still describes the node.
// SaveLinks writes all other connections later, so nodes that return without changes cause no write here.
// stored is the result of findReturn.
func (s *Service) trackPoll(
	ctx context.Context, nodeID string, p api.LinkPoll, skew time.Duration, stored *nodeReturn,
) (_ *presence.Poll, err error) {
	confirmsHealth := p.Skipped != nil && p.Skipped.Digests[api.HealthDocument] != ""
	p.Skipped = nil
	if s.Presence.KnowsBoot(nodeID, p.BootID) {
		return s.Presence.BeginPoll(s.Now, nodeID, p, skew)
	}
	// Check the rate limit first, so that a refused poll causes no database access.
	if err := s.Presence.CheckPollRate(s.Now(), nodeID); err != nil {
		return nil, err
	}
	var previous *api.NodeLink
	if stored != nil {
		previous = s.withUnsavedPolls(nodeID, stored.link)
	} else {
		previous, err = s.findLink(ctx, nodeID)
	}
	if err != nil {
		return nil, err
	}
	if previous == nil {
		first := presence.NodeSeen{NodeID: nodeID, At: s.Now(), Poll: p, Load: p.Load, ClockSkew: skew}
		if err := s.WriteLinks(ctx, first.At, []presence.NodeSeen{first}); err != nil {
			return nil, err
		}
	}
	if previous == nil || previous.BootID == p.BootID || confirmsHealth {
		return s.Presence.BeginPoll(s.Now, nodeID, p, skew)
	}

	// The node has restarted. Invalidate its health before it counts as connected, so that the health of its
	// previous boot is never taken for current.
	if err := s.outdateHealth(ctx, nodeID, previous.PolledAt); err != nil {
		return nil, err
	}
	handle, err := s.Presence.BeginPoll(s.Now, nodeID, p, skew)
	if err != nil {
		return nil, err
	}
	if err := s.SaveEvidence(ctx, s.Now(), handle.Seen(nodeID)); err != nil {
		handle.End()
		return nil, err
	}
	return handle, nil
}

// recordCopy records the identity anomaly that two running machines use the credential of the calling node.
// Neither is refused, because nothing shows which of them is the original.
func (s *Service) recordCopy(ctx context.Context, by api.Caller) error {
	anomaly := inventory.Verdict{Case: inventory.KeyMoved, Reason: "two running machines use this node's credential, " +
		"and either may answer for the node; stop the agent on the copy, and delete the copy's /var/lib/muster-host before you enroll it"}
	return s.Write(ctx, "recording a copy of a node", s.Now(), api.SystemCaller, func(t *store.Tx) error {
		return t.RecordIdentityAnomaly(by.ServerUUID, anomaly, inventory.Facts{})
	})
}

// outdateHealth marks the stored health of a node's placements as unknown if that health was reported
// before lastPoll, the last poll of the node's previous boot. It also stores a new digest of the health
// report, so the agent's next report replaces the marked one even if the agent's results have not changed.
func (s *Service) outdateHealth(ctx context.Context, nodeID string, lastPoll time.Time) error {
	return s.Write(ctx, "recording a node's restart", s.Now(), api.SystemCaller, func(t *store.Tx) error {
		var stored mirror // the stored copy of the agent's latest health report
		found, err := t.Get(store.MirrorQuery, []any{nodeID, store.HealthMirror}, &stored.reportedAt, new([]byte), &stored.document)
		if err != nil {
			return err
		}
		// If lastPoll is in the future, it came from a clock that was ahead, so comparing it with the
		// time of the health report means nothing.
		isOld := found && stored.reportedAt < db.Micros(lastPoll) && !clock.IsFuture(lastPoll, t.Now)
		if !isOld {
			return nil
		}
		var all []api.PlacementHealth
		if err := json.Unmarshal([]byte(stored.document), &all); err != nil {
			return fmt.Errorf("health of node %s: %w", nodeID, err)
		}
		if len(all) == 0 || all[0].Unknown != "" {
			return nil
		}
		for i := range all {
			all[i].Unknown = api.HealthBeforeRestart
			all[i].Tasks = nil
		}
		document, _ := json.Marshal(all) // cannot fail, because the value was just decoded
		sum := sha256.Sum256(document)
		_, err = t.Exec(store.PutMirrorQuery, nodeID, store.HealthMirror, stored.reportedAt, sum[:], string(document), "")
		return err
	})
}
