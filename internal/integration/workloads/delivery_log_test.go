package workloads_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/testbed"
)

const plantedLine = "a planted log line"

// awaitGone waits until the agent is told that the reader has left.
func awaitGone(h *Agent, p *Server, r *LogReader) {
	p.Helper()
	var err error
	gone := testbed.Poll(func() bool {
		_, err = h.Client.LinkLogs(p.Context(), api.LogUpload{ID: r.Request.ID, Seq: 1})
		return api.IsCode(err, api.CodeGone)
	})
	if !gone {
		p.Fatalf("the stream is still open: %v", err)
	}
}

func TestLogStream(t *testing.T) {
	ForEachServerWithReplicas(t, func(p *Server) {
		h := NewLogAgent(p)
		r := h.OpenLog(p, p.OtherReplica().As(AdminCaller))
		if q := r.Request; !slices.Equal(q.Sources, []resource.Ref{"service:web.service"}) || q.Tail != api.DefaultLogTail || !q.Follow {
			p.Errorf("request = %+v", q)
		}
		p.AddSecrets(plantedLine, r.Request.Ticket)
		upload := func(seq int64) api.LogUpload {
			return api.LogUpload{ID: r.Request.ID, Seq: seq, LogBatch: api.LogBatch{Dropped: int(seq), Lines: []api.LogLine{{Message: "\x1b[2J" + plantedLine}}}}
		}
		_, err := p.NewAgent(2).Client.LinkLogs(p.Context(), upload(2))
		p.WantProblem(err, api.CodeGone)

		// The reader is stalled in batch 2, so batch 3 waits and batch 4 is not accepted.
		for _, seq := range []int64{2, 2, 3} {
			h.MustUpload(p, upload(seq))
		}
		if receipt, err := h.Client.LinkLogs(p.Context(), upload(4)); receipt.Accepted || err != nil {
			p.Errorf("with a stalled reader, the upload returned %+v, %v", receipt, err)
		}
		p.Declare(h.Node, "not delayed")
		if a, err := h.PollLink(p, 0); err != nil || a.Declaration == nil || a.Logs != nil {
			p.Errorf("the poll returned %+v, %v", a, err)
		}
		p.WalkStateFiles(p.CheckNoSecrets)
		for _, seq := range []int{2, 3} {
			if b := <-r.Batches; b.Dropped != seq || b.Lines[0].Message != plantedLine {
				p.Errorf("batch %d = %+v", seq, b)
			}
		}
		h.MustUpload(p, api.LogUpload{ID: r.Request.ID, Seq: 4, End: true, Error: "journalctl\x1b[2J failed"})
		<-r.Batches
		if got := p.WantProblem(<-r.Result, api.CodeConflict); !strings.HasSuffix(got.Detail, ": journalctl failed") {
			p.Errorf("error = %q", got.Detail)
		}
		awaitGone(h, p, r)

		page := MustCall(p, func(ctx context.Context) (api.Page[api.AuditEntry], error) {
			return p.Admin.Audit(ctx, api.AuditFilter{Subject: "node/" + h.Node})
		})
		entries := slices.DeleteFunc(page.Items, func(e api.AuditEntry) bool { return e.Action != "read_logs" })
		if len(entries) != 1 || entries[0].Actor != "operator:admin" || string(entries[0].Detail) != `{"follow":true,"sources":["service:web.service"],"tail":100}` {
			p.Errorf("audit entries = %s", ToJSON(p, entries))
		}
		p.CheckNoSecrets("the log", p.Logged.String())
	})
}

func TestLogStreamEnds(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := NewLogAgent(p)
		key := MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
			return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull})
		})
		readers := []*LogReader{h.OpenLog(p, p.Anonymous.WithToken(key.Secret))}
		for len(readers) < delivery.MaxLogStreamsPerNode {
			readers = append(readers, h.OpenLog(p, p.Full))
		}
		p.WantProblem(p.Full.NodeLogs(p.Context(), h.Node, api.LogQuery{}, nil), api.CodeTooMany)
		ofAdmin := h.OpenLog(p, p.Admin)
		ofAdmin.Leave()
		awaitGone(h, p, ofAdmin)

		p.OK(p.Admin.RevokeKey(p.Context(), key.ID))
		p.WantProblem(<-readers[0].Result, api.CodeUnauthenticated)
		awaitGone(h, p, readers[0])

		readers[1].Leave()
		awaitGone(h, p, readers[1])

		// Only a stream whose batches are taken renews its lease.
		old := readers[2]
		p.Advance(delivery.LogStreamLease / 2)
		// The reader may have read the clock before it advanced, so only the second batch is sure to renew
		// the lease from the new time.
		for _, seq := range []int64{2, 3} {
			h.MustUpload(p, api.LogUpload{ID: old.Request.ID, Seq: seq})
			<-old.Batches
		}
		p.Advance(delivery.LogStreamLease / 2)
		h.MustUpload(p, api.LogUpload{ID: old.Request.ID, Seq: 4})
		<-old.Batches
		awaitGone(h, p, readers[3])
	})
}

func TestLogStreamTimeLimit(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	h := NewLogAgent(p)
	result := make(chan error, 1)
	go func() {
		result <- p.Control.As(AdminCaller).NodeLogs(p.Context(), h.Node, api.LogQuery{Follow: true}, func(api.LogBatch) error {
			p.Advance(time.Hour)
			return nil
		})
	}()
	a, err := h.PollLink(p, 0)
	p.OK(err)
	h.MustUpload(p, api.LogUpload{ID: a.Logs[0].ID, Seq: 1})
	p.WantProblem(<-result, api.CodeTooLarge)
}

func TestLogsRefused(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	p.AddBootImage()
	p.WithViewer()
	h := p.NewAgent(1)
	expect := func(from api.LogService, q api.LogQuery, code api.Code, text string) {
		t.Helper()
		before := p.AuditHead()
		if got := p.WantProblem(from.NodeLogs(p.Context(), h.Node, q, nil), code); !strings.Contains(got.Error(), text) || p.AuditHead() != before {
			t.Errorf("got %q, want %q and no audit entry", got, text)
		}
	}
	expect(p.Viewer, api.LogQuery{}, api.CodeForbidden, "log_read")
	expect(p.NewKeyClient(api.ScopeReadOnly), api.LogQuery{}, api.CodeForbidden, "log_read")
	expect(p.Full, api.LogQuery{Unit: "--file=/etc/shadow"}, api.CodeInvalid, "not the name of a systemd unit")
	expect(p.Full, api.LogQuery{}, api.CodeConflict, "has never connected")
	h.Keepalive(p, nil)
	p.Advance(3 * time.Minute)
	expect(p.Full, api.LogQuery{}, api.CodeConflict, "has been disconnected since")
}

func TestLogExcerptsNeedPermission(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := NewLogAgent(p)
		p.WithViewer()
		p.AddSecrets(plantedLine)
		declareChecks(p, h.Node, "p1")
		log := append(slices.Repeat([]string{"earlier"}, 50), plantedLine)
		report := resource.Report{Generation: 1, Finished: p.Clock(), Outcome: resource.OutcomeFailed, Lines: []resource.Line{{Ref: "service:web.service", Outcome: resource.OutcomeFailed, Log: log}}}
		p.OK(h.Client.LinkReport(p.Context(), report))
		p.OK(h.Client.SetLinkHealth(p.Context(), []api.PlacementHealth{{ID: "p1", Since: p.Clock(), Log: log}}))
		read := func(from api.Fleet) (api.NodeReport, api.NodeHealth) {
			return MustCall(p, func(ctx context.Context) (api.NodeReport, error) { return from.NodeReport(ctx, h.Node) }),
				MustCall(p, func(ctx context.Context) (api.NodeHealth, error) { return from.NodeHealth(ctx, h.Node) })
		}
		want := log[len(log)-api.MaxLogExcerptLines:]
		if r, health := read(p.Full); !slices.Equal(r.Report.Lines[0].Log, want) || !slices.Equal(health.Placements[0].Log, want) {
			p.Errorf("a full key got %+v and %+v", r, health)
		}
		r, health := read(p.Viewer)
		node := MustCall(p, func(ctx context.Context) (api.NodeDetail, error) { return p.Viewer.Node(ctx, h.Node) })
		events := MustCall(p, func(ctx context.Context) (api.Page[api.AuditEntry], error) {
			return p.Viewer.Audit(ctx, api.AuditFilter{})
		})
		p.CheckNoSecrets("a viewer's response", ToJSON(p, []any{r, health, node, events}))
		p.WalkStateFiles(p.CheckNoSecrets)

		p.OK(h.Client.SetLinkHealth(p.Context(), []api.PlacementHealth{{ID: "p1", Since: p.Clock(), Healthy: true}}))
		if _, health := read(p.Full); health.Placements[0].Log != nil {
			p.Errorf("a healthy placement has the excerpt %q", health.Placements[0].Log)
		}

		// The lines outlast the failures, for the same callers.
		p.OK(h.Client.LinkReport(p.Context(), resource.Report{Generation: 1, Finished: p.Clock(), Outcome: resource.OutcomeOK}))
		r, _ = read(p.Full)
		kept := map[string][]string{}
		for _, failure := range r.FailureLogs {
			kept[failure.Subject] = failure.Lines
		}
		for _, subject := range []string{"service:web.service", "p1"} {
			if !slices.Equal(kept[subject], want) {
				p.Errorf("after the failure of %s, a full key got %q, want %q", subject, kept[subject], want)
			}
		}
		r, _ = read(p.Viewer)
		p.CheckNoSecrets("a viewer's response", ToJSON(p, r))
	})
}

func TestLoadIsSavedWithConnectionState(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		h := p.NewAgent(1)
		report := func(average float64) {
			h.Keepalive(p, &api.Load{ObservedAt: time.Unix(1, 0), Load1: average, CPUPercent: 900, Filesystems: slices.Repeat([]api.FilesystemUsage{{Mount: "/\x1b"}}, 20)})
			p.OK(p.Control.Delivery.SaveLinks(p.Context()))
		}
		expect := func(average float64, age time.Duration) {
			p.Helper()
			l := MustCall(p, func(ctx context.Context) (api.NodeDetail, error) { return p.Admin.Node(ctx, h.Node) }).Load
			if l == nil || l.Load1 != average || p.Clock().Sub(l.ObservedAt) != age || l.CPUPercent != 100 || fmt.Sprint(len(l.Filesystems), l.Filesystems[0].Mount) != "8/ " {
				p.Errorf("load = %+v, want %v from %v ago", l, average, age)
			}
		}
		report(1)
		p.Advance(time.Minute)
		report(2)
		p.Advance(10 * time.Second)
		report(3)
		expect(3, 0)
		// The third summary came too soon to be written.
		p.OK(p.Control.Close())
		p.Start()
		p.Admin = p.Anonymous.WithToken(p.Secrets[1])
		expect(2, 10*time.Second)
	})
}
