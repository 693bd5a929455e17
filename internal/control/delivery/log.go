package delivery

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/proto/ticket"
)

var (
	addLogStreamQuery = db.Define("log-streams/add", `
INSERT INTO log_streams (stream_id, node_id, expires_at, request, seq) VALUES ($1, $2, $3, $4, 0)`)
	countLogStreamsQuery = db.Define("log-streams/count", `SELECT count(*), count(CASE WHEN node_id = $1 THEN 1 END) FROM log_streams`)
	newLogStreamsQuery   = db.Define("log-streams/new", `
SELECT stream_id, request FROM log_streams WHERE node_id = $1 AND seq = 0 AND expires_at > $2`)
	getLogStreamQuery = db.Define("log-streams/get", `
SELECT seq, batch IS NOT NULL FROM log_streams WHERE stream_id = $1 AND node_id = $2 AND expires_at > $3`)
	getLogBatchQuery = db.Define("log-streams/get-batch", `SELECT batch FROM log_streams WHERE stream_id = $1 AND batch IS NOT NULL`)
	putLogBatchQuery = db.Define("log-streams/put-batch", `
UPDATE log_streams SET seq = $2, batch = $3 WHERE stream_id = $1 AND seq < $2 AND batch IS NULL`)
	clearLogBatchQuery    = db.Define("log-streams/clear-batch", `UPDATE log_streams SET batch = NULL, expires_at = $2 WHERE stream_id = $1`)
	dropLogStreamQuery    = db.Define("log-streams/drop", `DELETE FROM log_streams WHERE stream_id = $1`)
	expireLogStreamsQuery = db.Define("log-streams/expire", `DELETE FROM log_streams WHERE expires_at <= $1 OR expires_at > $2`)
	agentKeyHashQuery     = db.Define("keys/agent-hash", `SELECT secret_hash FROM api_keys WHERE server_uuid = $1 AND server_uuid <> ''`)
)

// MaxLogStreamsPerNode limits a node's open log streams over all replicas, as api.MaxLogStreams does for
// the fleet. Each stream makes up to ten writes a second.
const MaxLogStreamsPerNode = 4

// LogStreamLease is how long a log stream stays in the database unless it is renewed. The replica
// that sends the logs to the client renews it, so a stream expires only if that replica fails.
const LogStreamLease = time.Minute

// logRequestOwner returns the label to which a stream's encrypted request is bound. Decryption
// needs the same label.
func logRequestOwner(id string) string { return "log request " + id }

func logBatchOwner(id string) string { return "log batch " + id }

// OpenLogStream queues a request for a node's logs for the node's agent, with a signed ticket that
// authorizes it, and records the request in the audit log. It returns the stream's ID, which the
// caller must pass to closeLogStream. placementID is only for the audit log, and may be empty.
func (s *Service) OpenLogStream(
	ctx context.Context, now time.Time, by api.Caller, n api.Node, placementID string, r api.LogRequest,
) (id string, err error) {
	if r.ID, err = s.RandomHex(16); err != nil {
		return "", err
	}
	return r.ID, s.Write(ctx, "opening a log stream", now, by, func(t *store.Tx) error {
		if err := s.addLogStream(t, n, api.TicketLog, r); err != nil {
			return err
		}
		d := db.Detail{"tail": r.Tail, "follow": r.Follow}
		if placementID != "" {
			d["placement"] = placementID
		}
		if len(r.Sources) > 0 {
			d["sources"] = r.Sources
		}
		if r.PreviousBoot {
			d["previous_boot"] = true
		}
		if !r.Since.IsZero() {
			d["since"] = r.Since
		}
		_, err = t.Audit(power.ActionReadLogs, store.NodeSubject(n.ID), d)
		return err
	})
}

// addLogStream queues r for the agent of node n, with a signed ticket of the given kind that the agent verifies.
func (s *Service) addLogStream(t *store.Tx, n api.Node, kind api.TicketKind, r api.LogRequest) error {
	if err := checkLogStreamLimits(t, n); err != nil {
		return err
	}
	key, err := s.findLogKey(t, n.ServerUUID)
	if err != nil {
		return err
	}
	if r.Ticket, err = ticket.Mint(key, kind, n.ServerUUID, t.Caller.String(), t.Now, ticket.MaxTTL[kind]); err != nil {
		return err
	}
	sealed, err := t.SealJSON(r, logRequestOwner(r.ID))
	if err != nil {
		return err
	}
	_, err = t.Exec(addLogStreamQuery, r.ID, n.ID, t.Now.Add(LogStreamLease), sealed)
	return err
}

// checkLogStreamLimits deletes abandoned streams, and returns a problem if there is no
// room for another one to node n.
func checkLogStreamLimits(t *store.Tx, n api.Node) error {
	if _, err := t.Exec(expireLogStreamsQuery, t.Now, clock.Horizon(t.Now, LogStreamLease)); err != nil {
		return err
	}
	var all, ofNode int
	if _, err := t.Get(countLogStreamsQuery, []any{n.ID}, &all, &ofNode); err != nil {
		return err
	}
	nodeLimit, totalLimit := MaxLogStreamsPerNode, api.MaxLogStreams
	if t.Caller.Role == api.Admin { // one more is kept for admins
		nodeLimit, totalLimit = nodeLimit+1, totalLimit+1
	}
	if ofNode < nodeLimit && all < totalLimit {
		return nil
	}
	p := api.Problemf(api.CodeTooMany, "cannot open a log or console on node %s: "+
		"too many log streams are open (%d of %d for the node, %d of %d in total); close one and retry",
		n.Title(), ofNode, nodeLimit, all, totalLimit)
	p.RetryAfter = 5
	return p
}

// PendingLogRequests returns the log requests that a node's agent has not answered.
func (s *Service) PendingLogRequests(ctx context.Context, now time.Time, nodeID string) (all []api.LogRequest, err error) {
	err = s.Read(ctx, "reading a node's log requests", func(r *db.ReadTx) error {
		all = nil
		return r.Each(newLogStreamsQuery, []any{nodeID, now}, func(scan db.Scan) error {
			var id string
			var sealed []byte
			if err := scan(&id, &sealed); err != nil {
				return err
			}
			var q api.LogRequest
			// Skip a request that cannot be decrypted because the master key has changed. It must not fail the poll.
			if s.openJSON(sealed, logRequestOwner(id), &q) == nil {
				all = append(all, q)
			}
			return nil
		})
	})
	return all, err
}

// PutLogBatch stores a batch of log lines that an agent uploads. A stream holds one batch at a time,
// so the batch is not accepted while the previous one has yet to be passed to the client. A batch
// that was stored before counts as accepted. The error is CodeGone if the agent's node has no such stream.
func (s *Service) PutLogBatch(ctx context.Context, now time.Time, by api.Caller, u api.LogUpload) (accepted bool, err error) {
	var seq int64
	var found, full bool
	err = s.Read(ctx, "reading a log stream", func(r *db.ReadTx) (err error) {
		found, err = r.Get(getLogStreamQuery, []any{u.ID, by.NodeID, now}, &seq, &full)
		return err
	})
	switch {
	case err != nil:
		return false, err
	case !found:
		return false, api.Problemf(api.CodeGone, "the log stream has ended")
	case u.Seq <= seq:
		return true, nil
	case full:
		return false, nil
	}
	err = s.writeWithoutPlanning(ctx, "saving log lines", now, func(t *store.Tx) error {
		sealed, err := t.SealJSON(u, logBatchOwner(u.ID))
		if err != nil {
			return err
		}
		n, err := t.Exec(putLogBatchQuery, u.ID, u.Seq, sealed)
		accepted = n > 0
		return err
	})
	return accepted, err
}

// takeLogBatch removes and returns the batch of log lines that waits in a stream, and postpones the
// stream's expiry. It returns nil if no batch is waiting.
func (s *Service) takeLogBatch(ctx context.Context, now time.Time, id string) (*api.LogUpload, error) {
	var sealed []byte
	if err := s.Read(ctx, "reading log lines", func(r *db.ReadTx) error {
		_, err := r.Get(getLogBatchQuery, []any{id}, &sealed)
		return err
	}); err != nil {
		return nil, err
	}
	if sealed == nil {
		return nil, nil
	}
	u := new(api.LogUpload)
	if err := s.openJSON(sealed, logBatchOwner(id), u); err != nil {
		return nil, fmt.Errorf("log stream %s: %w (do all musterd replicas have the same master key?)", id, err)
	}
	return u, s.writeWithoutPlanning(ctx, "taking log lines", now, func(t *store.Tx) error {
		_, err := t.Exec(clearLogBatchQuery, id, t.Now.Add(LogStreamLease))
		return err
	})
}

// closeLogStream deletes a stream, even if ctx has ended. The agent stops at its next upload.
func (s *Service) closeLogStream(ctx context.Context, n api.Node, id string) {
	err := s.writeWithoutPlanning(context.WithoutCancel(ctx), "closing a log stream", s.Now(), func(t *store.Tx) error {
		_, err := t.Exec(dropLogStreamQuery, id)
		return err
	})
	if err != nil {
		s.Log.Warn("cannot close a log stream; it will expire", "node", n.ID, "error", err)
	}
}

// writeWithoutPlanning runs a transaction that does not wake the planner.
func (s *Service) writeWithoutPlanning(ctx context.Context, name string, now time.Time, f func(*store.Tx) error) error {
	return s.Write(ctx, name, now, api.SystemCaller, func(t *store.Tx) error {
		t.LastSeenOnly = true // marks the write as one that cannot affect planning
		return f(t)
	})
}

func (s *Service) openJSON(sealed []byte, owner string, v any) error {
	text, err := s.Vault.Open(sealed, owner)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, v)
}

// findLogKey returns the key with which a machine's agent verifies the tickets of log requests. A machine
// receives that key during its setup. For a machine that was enrolled without a setup, the key is derived
// from the hash of its agent's API key.
func (s *Service) findLogKey(from db.Querier, serverUUID string) ([]byte, error) {
	key, err := s.FindTicketKey(from, serverUUID, api.TicketLog)
	if err != nil {
		return nil, err
	}
	if key != nil {
		return key, nil
	}
	var hash []byte
	found, err := from.Get(agentKeyHashQuery, []any{serverUUID}, &hash)
	if err != nil {
		return nil, err
	}
	if !found {
		return nil, api.Problemf(api.CodeConflict, "cannot issue a log ticket for machine %s: its agent key was revoked; "+
			"see muster machine explain %[1]s", serverUUID)
	}
	return ticket.DeriveKey(hash), nil
}
