package control

import (
	"cmp"
	"context"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/sys/ctxtime"
)

// Log lines always pass through the database, one sealed batch at a time, so that it does
// not matter which replicas the reader and the agent reach. A slow reader leaves its
// batch there, which holds the agent back.
const (
	// logStartTimeout allows for an agent that is applying, and so polls less often.
	logStartTimeout = api.LinkBusyInterval + 10*time.Second
	// logBatchInterval limits the rate of a stream, whatever its agent sends.
	logBatchInterval = 150 * time.Millisecond
)

// logLimits ends a stream after a duration or a number of bytes.
type logLimits struct {
	duration time.Duration
	bytes    int
}

var (
	followLimits = logLimits{time.Hour, 64 << 20}
	tailLimits   = logLimits{5 * time.Minute, 8 << 20} // more than an agent sends
)

// logSubject is the key under which a stream's reader is woken.
func logSubject(id string) string { return "log-stream/" + id }

func (s session) NodeLogs(ctx context.Context, nodeID string, q api.LogQuery, f func(api.LogBatch) error) error {
	if err := q.Validate(); err != nil {
		return err
	}
	return s.streamLogs(ctx, nodeID, "", q.Sources(), q, f)
}

func (s session) PlacementLogs(ctx context.Context, placementID string, q api.LogQuery, f func(api.LogBatch) error) error {
	if q.Sources() != nil {
		return api.Invalid("unit", "a placement's logs cannot be filtered; read the node's logs instead")
	}
	if err := q.Validate(); err != nil {
		return err
	}
	p, err := s.store.LoadPlacement(ctx, placementID)
	if err != nil {
		return err
	}
	d, err := s.store.LoadDeclaration(ctx, p.NodeID)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return err
	}
	sources := d.Declaration.WorkloadOf(p.ID)
	reason := ""
	switch {
	case len(sources) == 0:
		reason = "it keeps no service or container running at present"
	case len(sources) > api.MaxLogSources:
		reason = "it has too many services and containers"
	default:
		return s.streamLogs(ctx, p.NodeID, p.ID, sources, q, f)
	}
	return api.Problemf(api.CodeConflict, "cannot read the logs of placement %s: %s; use muster node logs %s --unit UNIT", cmp.Or(p.Name, p.ID), reason, p.NodeID)
}

func (s session) streamLogs(ctx context.Context, nodeID, placementID string, sources []resource.Ref, q api.LogQuery, f func(api.LogBatch) error) error {
	n, err := s.Node(ctx, nodeID)
	if err != nil {
		return err
	}
	if reason := logBlocker(n); reason != "" {
		return logProblem(api.CodeConflict, n.Node, reason)
	}
	request := api.LogRequest{Sources: sources, Since: q.Since, Tail: max(0, cmp.Or(q.Tail, api.DefaultLogTail)), Follow: q.Follow}
	// If the client left during the commit, nobody would close the stream.
	detached := context.WithoutCancel(ctx)
	id, err := s.store.OpenLogStream(detached, s.now(), s.by, n.Node, placementID, request)
	if err != nil {
		return err
	}
	defer func() {
		if err := s.store.CloseLogStream(detached, s.now(), id); err != nil {
			s.log.Warn("cannot close a log stream; it will expire", "node", n.ID, "error", err)
		}
	}()
	if q.Follow {
		return s.relayLogs(ctx, n.Node, id, followLimits, f)
	}
	return s.relayLogs(ctx, n.Node, id, tailLimits, f)
}

// logBlocker returns the reason why a node's logs cannot be read, or "".
func logBlocker(n api.NodeDetail) string {
	switch {
	case n.Policy == api.PolicyExpunged:
		return "it is expunged"
	case n.State == api.NodeDecommissioned:
		return "it is decommissioned"
	case n.Held != "":
		return "its registration is " + string(n.Held) + ", so its agent cannot connect"
	}
	return cmp.Or(n.ImageProblem(), n.Link.LogBlocker())
}

func logProblem(code api.Code, n api.Node, reason string) error {
	return api.Problemf(code, "cannot read the logs of node %s: %s", n.Title(), reason)
}

// relayLogs passes a stream's batches to f until the stream ends.
func (c *Control) relayLogs(ctx context.Context, n api.Node, id string, limits logLimits, f func(api.LogBatch) error) error {
	updates, leave, err := c.watcher.subscribe(ctx, logSubject(id))
	if err != nil {
		return err
	}
	defer leave()
	began, bytes := c.now(), 0
	for timeout := logStartTimeout; ; timeout = api.LogSilence {
		u, err := c.awaitLogBatch(ctx, id, updates, timeout)
		if err != nil {
			return err
		}
		if u == nil {
			return logProblem(api.CodeConflict, n, "its agent has not answered for "+timeout.String()+"; check its connection with muster node show "+n.ID)
		}
		if err := f(u.LogBatch); err != nil {
			return err
		}
		for _, l := range u.Lines {
			bytes += len(l.Source) + len(l.Message) + logLineOverhead
		}
		switch {
		case u.Error != "":
			return logProblem(api.CodeConflict, n, u.Error)
		case u.End:
			return nil
		case bytes >= limits.bytes || c.now().Sub(began) >= limits.duration:
			return api.Problemf(api.CodeTooLarge, "the log stream of node %s reached its limit of %.0f minutes or %d MiB; request it again to continue", n.Title(), limits.duration.Minutes(), limits.bytes>>20)
		}
		if err := ctxtime.Sleep(ctx, logBatchInterval); err != nil {
			return err
		}
	}
}

// logLineOverhead approximates the encoded size of an empty line.
const logLineOverhead = 64

// awaitLogBatch returns a stream's next batch, or nil after timeout.
func (c *Control) awaitLogBatch(ctx context.Context, id string, updates <-chan struct{}, timeout time.Duration) (*api.LogUpload, error) {
	silence := time.NewTimer(timeout)
	defer silence.Stop()
	for expired := false; ; {
		if u, err := c.store.TakeLogBatch(ctx, c.now(), id); err != nil || u != nil || expired {
			return u, cmp.Or(ctx.Err(), err)
		}
		select {
		case <-updates:
		case <-c.store.PollTimer():
		case <-silence.C:
			expired = true
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (s session) LinkLogs(ctx context.Context, u api.LogUpload) (r api.LogReceipt, err error) {
	u.Dropped = max(u.Dropped, 0)
	if r.Accepted, err = s.store.PutLogBatch(ctx, s.now(), s.by, u); r.Accepted {
		s.watcher.wake(logSubject(u.ID))
	}
	return r, err
}

// logRequests returns the log requests for the poll's agent. They are repeated in every
// response until the agent answers, in case a response is lost.
func (q *Poll) logRequests(ctx context.Context) ([]api.LogRequest, error) {
	return q.c.store.PendingLogRequests(ctx, q.c.now(), q.by.NodeID)
}

// detachExcerpts stores the log excerpts of items separately, and returns the items
// without them. Whatever reads reports and health therefore cannot disclose log lines.
func detachExcerpts[T any](ctx context.Context, s session, kind delivery.ExcerptKind, items []T, field func(*T) (key string, log *[]string)) ([]T, error) {
	items, all := slices.Clone(items), delivery.LogExcerpts{}
	for i := range items {
		key, log := field(&items[i])
		if len(*log) > 0 && len(all) < api.MaxLogExcerpts {
			all[key] = api.SanitizeLogExcerpt(*log)
		}
		*log = nil
	}
	return items, s.store.SaveLogExcerpts(ctx, s.now(), s.by.NodeID, kind, all)
}

// attachExcerpts restores the log excerpts of items, if the caller may read logs.
func attachExcerpts[T any](ctx context.Context, s session, nodeID string, kind delivery.ExcerptKind, items []T, field func(*T) (key string, log *[]string)) error {
	if !s.by.May(api.ActLogRead) {
		return nil
	}
	all, err := s.store.LogExcerpts(ctx, nodeID, kind)
	for i := range items {
		key, log := field(&items[i])
		*log = all[key]
	}
	return err
}

func reportExcerpt(l *resource.Line) (string, *[]string)       { return string(l.Ref), &l.Log }
func healthExcerpt(h *api.PlacementHealth) (string, *[]string) { return h.ID, &h.Log }
