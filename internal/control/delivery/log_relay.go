package delivery

import (
	"cmp"
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/sys/ctxtime"
)

// Log lines always pass through the database, one encrypted batch at a time, so the agent and the
// reader (the client that asked for the log) may be connected to different replicas. The agent cannot store a
// batch until the reader has taken the previous one, so a slow reader slows the agent down.
const (
	// logStartTimeout is how long a reader waits for the first batch. It is long enough for an agent that is
	// busy applying a declaration, and so polls less often.
	logStartTimeout = api.LinkBusyInterval + 10*time.Second
	// logBatchInterval is the reader's pause after each batch. It limits the rate of a stream, however fast the
	// agent sends.
	logBatchInterval = 150 * time.Millisecond
)

// logLimits ends a stream after a duration or a number of bytes.
type logLimits struct {
	duration time.Duration
	bytes    int
}

var (
	followLimits = logLimits{time.Hour, 64 << 20}
	tailLimits   = logLimits{5 * time.Minute, 8 << 20} // more than an agent sends for a request without Follow
)

// logSubject returns the Watcher subject that signals a new batch in the log stream with the given ID.
func logSubject(id string) string { return "log-stream/" + id }

func (op Operations) NodeLogs(ctx context.Context, nodeID string, q api.LogQuery, f func(api.LogBatch) error) error {
	if err := q.Validate(); err != nil {
		return err
	}
	return op.streamLogs(ctx, nodeID, "", q.Sources(), q, f)
}

func (op Operations) PlacementLogs(ctx context.Context, placementID string, q api.LogQuery, f func(api.LogBatch) error) error {
	if q.Sources() != nil {
		return api.Invalid("unit", "a placement's logs cannot be filtered; read the node's logs instead")
	}
	if err := q.Validate(); err != nil {
		return err
	}
	p, err := op.planning.LoadPlacement(ctx, placementID)
	if err != nil {
		return err
	}
	d, err := op.LoadDeclaration(ctx, p.NodeID)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return err
	}
	sources := d.Declaration.WorkloadOf(p.ID)
	if guest := findGuest(&d.Declaration, p.ID); len(sources) == 0 && guest != nil {
		// The last output of a stopped virtual machine may show why it stopped.
		sources = []resource.Ref{guest.Ref()}
	}
	reason := ""
	switch {
	case len(sources) == 0:
		reason = "it keeps no service or container running at present"
	case len(sources) > api.MaxLogSources:
		reason = "it has too many services and containers"
	default:
		return op.streamLogs(ctx, p.NodeID, p.ID, sources, q, f)
	}
	n, err := op.nodes.LinkedNode(ctx, p.NodeID)
	if err != nil {
		return err
	}
	return api.Problemf(api.CodeConflict, "cannot read the logs of placement %s: %s; use muster machine logs %s --unit UNIT",
		cmp.Or(p.Name, p.ID), reason, n.Ref())
}

// streamLogs asks a node's agent for the logs of the given services, containers or virtual machines, and
// passes each batch to f. placementID is only for the audit entry, and may be empty.
func (op Operations) streamLogs(
	ctx context.Context, nodeID, placementID string, sources []resource.Ref, q api.LogQuery, f func(api.LogBatch) error,
) error {
	n, err := op.findLogNode(ctx, nodeID)
	if err != nil {
		return err
	}
	if reason := logBlocker(n); reason != "" {
		return logProblem(api.CodeConflict, n.Node, reason)
	}
	if q.PreviousBoot && n.Link.Capability < api.PreviousBootCapability { // it would send the current boot instead
		return logProblem(api.CodeConflict, n.Node, "its agent is too old to select the previous boot; "+
			"upgrade the agent, or run muster machine ssh "+n.Ref()+" -- journalctl -b -1")
	}
	request := api.LogRequest{
		Sources: sources, Since: q.Since, Tail: max(0, cmp.Or(q.Tail, api.DefaultLogTail)), Follow: q.Follow, PreviousBoot: q.PreviousBoot,
	}
	// The write ignores cancellation. Otherwise it could commit and still return an error, and the stream
	// would never be closed.
	id, err := op.OpenLogStream(context.WithoutCancel(ctx), op.Now(), op.by, n.Node, placementID, request)
	if err != nil {
		return err
	}
	defer op.closeLogStream(ctx, n.Node, id)
	if q.Follow {
		return op.relayLogs(ctx, n.Node, id, followLimits, f)
	}
	return op.relayLogs(ctx, n.Node, id, tailLimits, f)
}

// findLogNode loads a node with the details that logBlocker needs. If its BMC has reported the power as off,
// the node is marked as disconnected, so that no reader waits for its agent.
func (s *Service) findLogNode(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	n, err := s.nodes.LinkedNode(ctx, nodeID)
	if err != nil {
		return n, err
	}
	power, err := s.power.KnownPower(ctx, n.ServerUUID)
	n.ApplyPower(power)
	return n, err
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
func (s *Service) relayLogs(ctx context.Context, n api.Node, id string, limits logLimits, f func(api.LogBatch) error) error {
	updates, unsubscribe, err := s.Watcher.Subscribe(ctx, logSubject(id))
	if err != nil {
		return err
	}
	defer unsubscribe()
	began, bytes := s.Now(), 0
	for timeout := logStartTimeout; ; timeout = api.LogSilence {
		u, err := s.awaitLogBatch(ctx, id, updates, timeout)
		if err != nil {
			return err
		}
		if u == nil {
			return logProblem(api.CodeConflict, n, "its agent has not answered for "+timeout.String()+
				"; check its connection with muster machine show "+n.ID)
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
		case bytes >= limits.bytes || s.Now().Sub(began) >= limits.duration:
			return api.Problemf(api.CodeTooLarge, "the log stream of node %s reached its limit of %.0f minutes or %d MiB; "+
				"request it again to continue", n.Title(), limits.duration.Minutes(), limits.bytes>>20)
		}
		if err := ctxtime.Sleep(ctx, logBatchInterval); err != nil {
			return err
		}
	}
}

// logLineOverhead approximates the bytes that an encoded log line takes besides its source and message.
const logLineOverhead = 64

// awaitLogBatch returns a stream's next batch, or nil after timeout.
func (s *Service) awaitLogBatch(ctx context.Context, id string, updates <-chan struct{}, timeout time.Duration) (*api.LogUpload, error) {
	silence := time.NewTimer(timeout)
	defer silence.Stop()
	expired := false
	for {
		u, err := s.takeLogBatch(ctx, s.Now(), id)
		if err != nil {
			return u, cmp.Or(ctx.Err(), err)
		}
		if u != nil || expired {
			return u, ctx.Err()
		}
		select {
		case <-updates:
		case <-s.PollTimer():
		case <-silence.C:
			expired = true // check once more before giving up
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (op Operations) LinkLogs(ctx context.Context, u api.LogUpload) (r api.LogReceipt, err error) {
	u.Dropped = max(u.Dropped, 0)
	r.Accepted, err = op.PutLogBatch(ctx, op.Now(), op.by, u)
	if r.Accepted {
		op.Watcher.Wake(logSubject(u.ID))
	}
	if err != nil {
		return r, err
	}
	if u.Typed != nil && !u.End {
		// The stream is a guest's console, so return the operator's input. PutLogBatch has checked that the
		// stream belongs to the calling node.
		r.Input, err = op.power.SerialInputAfter(ctx, u.ID, *u.Typed)
	}
	return r, err
}

// logRequests returns the requests for logs that the polling agent has not answered yet. They are
// repeated in every response to a poll until the agent answers, in case a response is lost.
func (q *Poll) logRequests(ctx context.Context) ([]api.LogRequest, error) {
	return q.service.PendingLogRequests(ctx, q.service.Now(), q.by.NodeID)
}
