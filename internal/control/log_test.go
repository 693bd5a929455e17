package control_test

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/egress"
)

const plantedLine = "a planted log line"

// keepalive polls without waiting.
func (h *testAgent) keepalive(p *testServer, load *api.Load) api.LinkResponse {
	p.Helper()
	a, err := h.c.LinkNext(p.Context(), api.LinkPoll{Version: "1", Capability: api.Capability, BootID: "b", Busy: true, Load: load})
	p.ok(err)
	return a
}

func newLogAgent(p *testServer) *testAgent {
	p.addBootImage()
	h := p.newAgent(1)
	h.keepalive(p, nil)
	return h
}

// A logReader follows a node's log in the background.
type logReader struct {
	request api.LogRequest
	batches chan api.LogBatch
	result  chan error
	leave   context.CancelFunc
}

// openLog starts a reader, and has the agent receive and answer its request.
func (h *testAgent) openLog(p *testServer, from api.LogService) *logReader {
	p.Helper()
	ctx, leave := context.WithCancel(p.Context())
	p.Cleanup(leave)
	r := &logReader{batches: make(chan api.LogBatch), result: make(chan error, 1), leave: leave}
	go func() {
		r.result <- from.NodeLogs(ctx, h.node, api.LogQuery{Unit: "web", Follow: true}, func(b api.LogBatch) error {
			select {
			case r.batches <- b:
			case <-ctx.Done():
			}
			return nil
		})
	}()
	a, err := h.pollLink(p, 0)
	if err != nil || len(a.Logs) != 1 {
		p.Fatalf("the poll returned %+v, %v", a, err)
	}
	r.request = a.Logs[0]
	if again := h.keepalive(p, nil); len(again.Logs) != 1 {
		p.Errorf("an unanswered request was not repeated to a busy agent: %+v", again)
	}
	h.mustUpload(p, api.LogUpload{ID: r.request.ID, Seq: 1})
	<-r.batches
	return r
}

// mustUpload repeats an upload until it is accepted.
func (h *testAgent) mustUpload(p *testServer, u api.LogUpload) {
	p.Helper()
	for !must(p, func(ctx context.Context) (api.LogReceipt, error) { return h.c.LinkLogs(ctx, u) }).Accepted {
		time.Sleep(20 * time.Millisecond)
	}
}

// awaitGone waits until the agent is told that the reader has left.
func (h *testAgent) awaitGone(p *testServer, r *logReader) {
	p.Helper()
	for until := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
		if _, err := h.c.LinkLogs(p.Context(), api.LogUpload{ID: r.request.ID, Seq: 1}); api.IsCode(err, api.CodeGone) {
			return
		} else if time.Now().After(until) {
			p.Fatalf("the stream is still open: %v", err)
		}
	}
}

// otherReplica returns a second control plane on a shared database, or else the first.
func (p *testServer) otherReplica() *control.Control {
	if p.store == "" {
		return p.c
	}
	dir := p.TempDir()
	key, err := os.ReadFile(filepath.Join(p.dir, "master.key"))
	p.ok(err)
	p.ok(os.WriteFile(filepath.Join(dir, "master.key"), key, 0o600))
	c, err := control.Open(p.Context(), control.Config{Dir: dir, Store: p.store, Now: p.clock, BMCAllow: egress.Loopback})
	p.ok(err)
	p.Cleanup(func() { c.Close() })
	return c
}

var adminCaller = api.Caller{Operator: "admin", Role: api.Admin}

func TestLogStream(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := newLogAgent(p)
		r := h.openLog(p, p.otherReplica().As(adminCaller))
		if q := r.request; !slices.Equal(q.Sources, []resource.Ref{"service:web.service"}) || q.Tail != api.DefaultLogTail || !q.Follow {
			p.Errorf("request = %+v", q)
		}
		p.addSecrets(plantedLine, r.request.Ticket)
		upload := func(seq int64) api.LogUpload {
			return api.LogUpload{ID: r.request.ID, Seq: seq, LogBatch: api.LogBatch{Dropped: int(seq), Lines: []api.LogLine{{Message: "\x1b[2J" + plantedLine}}}}
		}
		_, err := p.newAgent(2).c.LinkLogs(p.Context(), upload(2))
		p.wantProblem(err, api.CodeGone)

		// The reader is stalled in batch 2, so batch 3 waits and batch 4 is not accepted.
		for _, seq := range []int64{2, 2, 3} {
			h.mustUpload(p, upload(seq))
		}
		if receipt, err := h.c.LinkLogs(p.Context(), upload(4)); receipt.Accepted || err != nil {
			p.Errorf("with a stalled reader, the upload returned %+v, %v", receipt, err)
		}
		p.declare(h.node, "not delayed")
		if a, err := h.pollLink(p, 0); err != nil || a.Declaration == nil || a.Logs != nil {
			p.Errorf("the poll returned %+v, %v", a, err)
		}
		p.walkStateFiles(p.checkNoSecrets)
		for _, seq := range []int{2, 3} {
			if b := <-r.batches; b.Dropped != seq || b.Lines[0].Message != plantedLine {
				p.Errorf("batch %d = %+v", seq, b)
			}
		}
		h.mustUpload(p, api.LogUpload{ID: r.request.ID, Seq: 4, End: true, Error: "journalctl\x1b[2J failed"})
		<-r.batches
		if got := p.wantProblem(<-r.result, api.CodeConflict); !strings.HasSuffix(got.Detail, ": journalctl failed") {
			p.Errorf("error = %q", got.Detail)
		}
		h.awaitGone(p, r)

		page := must(p, func(ctx context.Context) (api.Page[api.AuditEntry], error) {
			return p.admin.Audit(ctx, api.AuditFilter{Subject: "node/" + h.node})
		})
		entries := slices.DeleteFunc(page.Items, func(e api.AuditEntry) bool { return e.Action != "read_logs" })
		if len(entries) != 1 || entries[0].Actor != "operator:admin" || string(entries[0].Detail) != `{"follow":true,"sources":["service:web.service"],"tail":100}` {
			p.Errorf("audit entries = %s", toJSON(p, entries))
		}
		p.checkNoSecrets("the log", p.log.String())
	})
}

func toJSON(p *testServer, v any) string {
	text, err := json.Marshal(v)
	p.ok(err)
	return string(text)
}

func TestLogStreamEnds(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := newLogAgent(p)
		key := must(p, func(ctx context.Context) (api.CreatedKey, error) {
			return p.admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull})
		})
		readers := []*logReader{h.openLog(p, p.anonymous.WithToken(key.Secret))}
		for len(readers) < delivery.MaxLogStreamsPerNode {
			readers = append(readers, h.openLog(p, p.full))
		}
		p.wantProblem(p.full.NodeLogs(p.Context(), h.node, api.LogQuery{}, nil), api.CodeTooMany)

		p.ok(p.admin.RevokeKey(p.Context(), key.ID))
		p.wantProblem(<-readers[0].result, api.CodeUnauthenticated)
		h.awaitGone(p, readers[0])

		readers[1].leave()
		h.awaitGone(p, readers[1])

		// Only a stream whose batches are taken renews its lease.
		old := readers[2]
		p.advance(delivery.LogStreamLease / 2)
		h.mustUpload(p, api.LogUpload{ID: old.request.ID, Seq: 2})
		<-old.batches
		p.advance(delivery.LogStreamLease / 2)
		h.mustUpload(p, api.LogUpload{ID: old.request.ID, Seq: 3})
		<-old.batches
		h.awaitGone(p, readers[3])
	})
}

func TestLogStreamTimeLimit(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	h := newLogAgent(p)
	result := make(chan error, 1)
	go func() {
		result <- p.c.As(adminCaller).NodeLogs(p.Context(), h.node, api.LogQuery{Follow: true}, func(api.LogBatch) error {
			p.advance(time.Hour)
			return nil
		})
	}()
	a, err := h.pollLink(p, 0)
	p.ok(err)
	h.mustUpload(p, api.LogUpload{ID: a.Logs[0].ID, Seq: 1})
	p.wantProblem(<-result, api.CodeTooLarge)
}

func TestLogsRefused(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	p.addBootImage()
	p.withViewer()
	h := p.newAgent(1)
	expect := func(from api.LogService, q api.LogQuery, code api.Code, text string) {
		t.Helper()
		before := p.auditHead()
		if got := p.wantProblem(from.NodeLogs(p.Context(), h.node, q, nil), code); !strings.Contains(got.Error(), text) || p.auditHead() != before {
			t.Errorf("got %q, want %q and no audit entry", got, text)
		}
	}
	expect(p.viewer, api.LogQuery{}, api.CodeForbidden, "log_read")
	expect(p.newKeyClient(api.ScopeReadOnly), api.LogQuery{}, api.CodeForbidden, "log_read")
	expect(p.full, api.LogQuery{Unit: "--file=/etc/shadow"}, api.CodeInvalid, "not the name of a systemd unit")
	expect(p.full, api.LogQuery{}, api.CodeConflict, "has never connected")
	h.keepalive(p, nil)
	p.advance(3 * time.Minute)
	expect(p.full, api.LogQuery{}, api.CodeConflict, "has been disconnected since")
}

func TestLogExcerptsNeedPermission(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := newLogAgent(p)
		p.withViewer()
		p.addSecrets(plantedLine)
		p.declareChecks(h.node, "p1")
		log := append(slices.Repeat([]string{"earlier"}, 50), plantedLine)
		report := resource.Report{Generation: 1, Finished: p.clock(), Outcome: resource.OutcomeFailed, Lines: []resource.Line{{Ref: "service:web.service", Outcome: resource.OutcomeFailed, Log: log}}}
		p.ok(h.c.LinkReport(p.Context(), report))
		p.ok(h.c.SetLinkHealth(p.Context(), []api.PlacementHealth{{ID: "p1", Since: p.clock(), Log: log}}))
		read := func(from api.Fleet) (api.NodeReport, api.NodeHealth) {
			return must(p, func(ctx context.Context) (api.NodeReport, error) { return from.NodeReport(ctx, h.node) }),
				must(p, func(ctx context.Context) (api.NodeHealth, error) { return from.NodeHealth(ctx, h.node) })
		}
		want := log[len(log)-api.MaxLogExcerptLines:]
		if r, health := read(p.full); !slices.Equal(r.Report.Lines[0].Log, want) || !slices.Equal(health.Placements[0].Log, want) {
			p.Errorf("a full key got %+v and %+v", r, health)
		}
		r, health := read(p.viewer)
		node := must(p, func(ctx context.Context) (api.NodeDetail, error) { return p.viewer.Node(ctx, h.node) })
		events := must(p, func(ctx context.Context) (api.Page[api.AuditEntry], error) {
			return p.viewer.Audit(ctx, api.AuditFilter{})
		})
		p.checkNoSecrets("a viewer's response", toJSON(p, []any{r, health, node, events}))
		p.walkStateFiles(p.checkNoSecrets)

		p.ok(h.c.SetLinkHealth(p.Context(), []api.PlacementHealth{{ID: "p1", Since: p.clock(), Healthy: true}}))
		if _, health := read(p.full); health.Placements[0].Log != nil {
			p.Errorf("a healthy placement has the excerpt %q", health.Placements[0].Log)
		}
	})
}

func TestLoadIsSavedWithConnectionState(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		h := p.newAgent(1)
		report := func(average float64) {
			h.keepalive(p, &api.Load{ObservedAt: time.Unix(1, 0), Load1: average, CPUPercent: 900, Filesystems: slices.Repeat([]api.FilesystemUsage{{Mount: "/\x1b"}}, 20)})
			p.ok(p.c.Delivery.SaveLinks(p.Context()))
		}
		expect := func(average float64, age time.Duration) {
			p.Helper()
			l := must(p, func(ctx context.Context) (api.NodeDetail, error) { return p.admin.Node(ctx, h.node) }).Load
			if l == nil || l.Load1 != average || p.clock().Sub(l.ObservedAt) != age || l.CPUPercent != 100 || fmt.Sprint(len(l.Filesystems), l.Filesystems[0].Mount) != "8/ " {
				p.Errorf("load = %+v, want %v from %v ago", l, average, age)
			}
		}
		report(1)
		p.advance(time.Minute)
		report(2)
		p.advance(10 * time.Second)
		report(3)
		expect(3, 0)
		// The third summary came too soon to be written.
		p.ok(p.c.Close())
		p.start()
		p.admin = p.anonymous.WithToken(p.secrets[1])
		expect(2, 10*time.Second)
	})
}
