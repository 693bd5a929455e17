// Package logstream answers the control plane's requests for logs and guests' consoles on a node.
// It verifies the signed ticket that authorizes a request, masks secrets in logs, bounds memory and
// rate, and uploads the output.
// Real and simulated nodes differ only in their Sources and their ConsoleFunc.
package logstream

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/proto/ticket"
	"muster.internal/internal/sys/ctxtime"
)

// A Source reads one log. It passes lines to emit oldest first, and cuts messages that
// exceed MaxRawMessage.
type Source interface {
	// Tail reads the last n lines.
	Tail(ctx context.Context, n int, emit func(api.LogLine)) error
	// Follow reads the lines after those of Tail, until ctx ends.
	Follow(ctx context.Context, emit func(api.LogLine)) error
}

// A Journal is a Source whose lines are divided into boots.
type Journal interface {
	// PreviousBoot returns the lines of the boot before the current one.
	PreviousBoot() Source
}

// MaxRawMessage is the size at which a Source cuts a message. Messages are later shortened to
// api.MaxLogMessage. The extra room lets a secret that crosses that limit be recognized and masked first.
const MaxRawMessage = api.MaxLogMessage + api.MaxSecret

// ErrNoPreviousBoot is the error of a Journal that has no lines from before the current boot.
var ErrNoPreviousBoot = errors.New("its journal has no previous boot; journald keeps one only if /var/log/journal exists on a disk")

// An Uploader sends batches to the control plane.
type Uploader interface {
	LinkLogs(ctx context.Context, u api.LogUpload) (api.LogReceipt, error)
}

const (
	// maxStreams limits a node's concurrent streams. It is twice the control plane's limit, because a
	// stream learns only at its next upload that the user who was reading it has disconnected.
	maxStreams     = 8
	uploadInterval = 200 * time.Millisecond
	// answerDelay is how long a stream's first upload waits for a line. It is short, because the
	// control plane repeats a request until an upload answers it.
	answerDelay = 500 * time.Millisecond
	// stopReportTimeout limits how long a stopping agent tries to notify its readers.
	stopReportTimeout = time.Second
)

// A Server runs a node's log streams in the background. It is safe for concurrent use.
type Server struct {
	// Console connects to guests. Set it before the first call of Start, unless the node runs no guests.
	Console ConsoleFunc
	// Causes, if set, returns the units that keep a workload from running. The workload's excerpt includes their logs.
	Causes func(ctx context.Context, workload resource.Ref) []resource.Ref
	// Secrets masks all lines. It may be replaced before the first use of the server, in order to share it.
	Secrets *Masker

	open   func(refs []resource.Ref) []Source
	ctx    context.Context
	cancel context.CancelFunc
	work   sync.WaitGroup

	mu       sync.Mutex
	streams  map[string]bool // IDs of the running streams
	declared resource.Declaration
	excerpts map[excerptKey][]string // the last log lines of each unhealthy placement
}

// NewServer returns a server that gets the logs of services and containers from the function open.
// If its argument is empty, that function must return the whole journal. The caller must call Close.
func NewServer(ctx context.Context, open func(refs []resource.Ref) []Source) *Server {
	s := &Server{Secrets: new(Masker), open: open, streams: map[string]bool{}}
	s.ctx, s.cancel = context.WithCancel(ctx)
	return s
}

// Close ends all streams and waits for them.
func (s *Server) Close() {
	s.cancel()
	s.work.Wait()
}

// SetDeclaration records the secrets and workloads of d. Call it before applying d, so
// that a new secret is masked before any program can log it.
func (s *Server) SetDeclaration(d *resource.Declaration) {
	s.Secrets.Add(d)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.declared = resource.Declaration{Workloads: d.Workloads}
}

// Start starts a stream in the background for each request in a.Logs that is not being served yet.
func (s *Server) Start(a api.LinkResponse, c setup.Credential, to Uploader) {
	now := a.Time // tickets are checked against the control plane's time, because the machine's clock may be wrong
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range a.Logs {
		// A request that exceeds maxStreams is not lost: the control plane repeats it.
		if s.streams[r.ID] || len(s.streams) >= maxStreams {
			continue
		}
		s.streams[r.ID] = true
		ctx, cancel := context.WithCancel(s.ctx)
		t := &stream{request: r, to: to, queue: newQueue()}
		read, upload := s.read, t.upload
		if r.Console != "" {
			read, upload = s.readConsole, t.uploadConsole
			t.input = make(chan []byte, 1)
		}
		s.work.Go(func() { t.queue.close(read(ctx, t, c, now)) })
		s.work.Go(func() {
			upload(ctx)
			cancel()
			s.mu.Lock()
			defer s.mu.Unlock()
			delete(s.streams, r.ID)
		})
	}
}

// read verifies a stream's request and fills its queue.
func (s *Server) read(ctx context.Context, t *stream, c setup.Credential, now time.Time) error {
	r := t.request
	if _, _, err := ticket.Verify(logKey(c), api.TicketLog, c.ServerUUID, r.Ticket, now); err != nil {
		return fmt.Errorf("its agent rejected the log ticket at %s: %w", now.UTC().Format(time.RFC3339), err)
	}
	sources, err := s.openSources(r.Sources)
	if err != nil {
		return err
	}
	if r.PreviousBoot {
		for i, source := range sources {
			journal, ok := source.(Journal)
			if !ok {
				return errors.New("only the systemd journal has a previous boot")
			}
			sources[i] = journal.PreviousBoot()
		}
	}
	past, err := s.readTail(ctx, sources, min(max(r.Tail, 0), api.MaxLogTail), r.Since)
	if err != nil {
		return err
	}
	t.queue.fill(past)
	if !r.Follow {
		return nil
	}
	// New lines displace the oldest in a full queue, so wait until the past lines have been sent.
	if !t.queue.awaitEmpty(ctx) {
		return nil
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var all sync.WaitGroup
	for _, source := range sources {
		all.Go(func() {
			cancel(source.Follow(ctx, func(l api.LogLine) {
				if !l.Time.Before(r.Since) {
					t.queue.push(s.Secrets.sanitize(l))
				}
			}))
		})
	}
	all.Wait()
	return context.Cause(ctx)
}

func (s *Server) openSources(refs []resource.Ref) ([]Source, error) {
	if len(refs) > api.MaxLogSources || slices.ContainsFunc(refs, func(r resource.Ref) bool { return !r.HasLog() }) {
		return nil, errors.New("the request names an invalid service, container or guest, or too many")
	}
	return s.open(refs), nil
}

// logKey returns the key that signs log requests for the machine. A machine receives that key only in
// a setup after network boot. A node that enrolled in another way derives it from its API key.
func logKey(c setup.Credential) []byte {
	if len(c.Tickets.Log) > 0 {
		return c.Tickets.Log
	}
	hash := sha256.Sum256([]byte(c.APIKey))
	return ticket.DeriveKey(hash[:])
}

// readTail merges the last n lines of the sources. If only some sources fail, their
// errors become lines, so that a missing container does not hide a service's log.
func (s *Server) readTail(ctx context.Context, sources []Source, n int, since time.Time) (*backlog, error) {
	merged := &backlog{limit: n}
	var failures []error
	for _, source := range sources {
		own := &backlog{limit: n}
		// Ask for one extra line, which reveals whether the log has more than n.
		err := source.Tail(ctx, n+1, func(l api.LogLine) {
			if !l.Time.Before(since) {
				own.add(s.Secrets.sanitize(l))
			}
		})
		if err != nil {
			failures = append(failures, err)
		}
		merged.merge(own)
	}
	if len(failures) > 0 && len(failures) == len(sources) {
		return nil, failures[0]
	}
	for _, err := range failures {
		merged.limit++ // so that the error does not displace a log line
		merged.add(s.Secrets.sanitize(api.LogLine{Time: time.Now().UTC(), Source: "muster-host", Priority: "warning", Message: err.Error()}))
	}
	return merged, nil
}

// A stream is the answer to one request.
type stream struct {
	request api.LogRequest
	to      Uploader
	queue   *queue
	input   chan []byte // keystrokes for a console; nil for a log
}

// upload sends the queue's lines until the queue is closed or the reader has left.
func (t *stream) upload(ctx context.Context) {
	wait := answerDelay
	for seq := int64(1); ; seq++ {
		u := t.queue.take(ctx, wait)
		wait = api.LogKeepalive
		u.ID, u.Seq = t.request.ID, seq
		delivered := ctx.Err() == nil && t.deliver(ctx, u)
		if !delivered && ctx.Err() != nil {
			t.reportStop(ctx, seq+1) // use a new number, because the control plane may have accepted seq
		}
		if !delivered || u.End {
			return
		}
		ctxtime.Sleep(ctx, uploadInterval)
	}
}

// deliver repeats an upload until it is accepted. It gives up if the stream has ended or
// the control plane stays unreachable.
func (t *stream) deliver(ctx context.Context, u api.LogUpload) bool {
	for {
		receipt, err := t.send(ctx, u)
		if receipt.Accepted {
			return true
		}
		if err != nil {
			return false
		}
		if ctxtime.Sleep(ctx, uploadInterval) != nil {
			return false
		}
	}
}

// send retries an upload until the control plane answers or api.LogSilence has passed.
func (t *stream) send(ctx context.Context, u api.LogUpload) (api.LogReceipt, error) {
	ctx, cancel := context.WithTimeout(ctx, api.LogSilence)
	defer cancel()
	for {
		receipt, err := t.to.LinkLogs(ctx, u)
		if err == nil {
			return receipt, nil
		}
		if p, ok := errors.AsType[*api.Problem](err); ok && p.Status < 500 {
			return receipt, err // the control plane has refused the upload, so a retry cannot help
		}
		if ctxtime.Sleep(ctx, time.Second) != nil {
			return receipt, err
		}
	}
}

// reportStop tells the reader that the agent is stopping, so that it need not wait for a
// timeout.
func (t *stream) reportStop(ctx context.Context, seq int64) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopReportTimeout)
	defer cancel()
	t.deliver(ctx, api.LogUpload{ID: t.request.ID, Seq: seq, End: true, Error: "its agent is stopping; retry when it has reconnected"})
}
