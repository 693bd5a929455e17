package cli

import (
	"context"
	"io"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
)

func TestFollowedLogResumesAfterLastLine(t *testing.T) {
	last := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	var queries []api.LogQuery
	a := &app{env: env{stderr: io.Discard, getenv: func(string) string { return "" }}}
	read := a.resumingLogs(func(_ context.Context, _ string, q api.LogQuery, f func(api.LogBatch) error) error {
		if queries = append(queries, q); len(queries) > 1 {
			return nil
		}
		return &client.Unreachable{Err: f(api.LogBatch{Lines: []api.LogLine{{Time: last}}})}
	})
	err := read(t.Context(), "n", api.LogQuery{Follow: true, Tail: 1}, func(api.LogBatch) error { return nil })
	if err != nil || len(queries) != 2 || !queries[1].Since.Equal(last) || queries[1].Tail != api.MaxLogTail {
		t.Errorf("%v after the queries %+v", err, queries)
	}
}

// The connection is lost after every new line, also between lines with equal times.
func TestFollowedLogDeliversEachLineOnce(t *testing.T) {
	t.Parallel()
	at := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	log := []api.LogLine{{Time: at, Message: "a"}, {Time: at, Message: "a"}, {Time: at, Message: "b"}, {Time: at.Add(1), Message: "c"}}
	a := &app{env: env{stderr: io.Discard, getenv: func(string) string { return "" }}}
	written, got := 0, ""
	read := a.resumingLogs(func(_ context.Context, _ string, q api.LogQuery, f func(api.LogBatch) error) error {
		written++
		for _, l := range log[:written] {
			if !l.Time.Before(q.Since) {
				f(api.LogBatch{Lines: []api.LogLine{l}})
			}
		}
		if written == len(log) {
			return nil
		}
		return &client.Unreachable{Err: io.ErrUnexpectedEOF}
	})
	err := read(t.Context(), "n", api.LogQuery{Follow: true}, func(b api.LogBatch) error {
		for _, l := range b.Lines {
			got += l.Message
		}
		return nil
	})
	if err != nil || got != "aabc" {
		t.Errorf("got %q, %v; want aabc", got, err)
	}
}

func TestFollowedLogWithoutPastLinesSurvivesEarlyOutage(t *testing.T) {
	t.Parallel()
	at := time.Date(2001, 1, 2, 3, 4, 5, 0, time.UTC) // the node's clock is wrong
	log := []api.LogLine{{Time: at, Message: "past"}}
	a := &app{env: env{stderr: io.Discard, getenv: func(string) string { return "" }}}
	read := a.resumingLogs(func(_ context.Context, _ string, q api.LogQuery, f func(api.LogBatch) error) error {
		if q.Follow && len(log) == 1 {
			f(api.LogBatch{})
			log = append(log, api.LogLine{Time: at.Add(time.Second), Message: "outage"})
			return &client.Unreachable{Err: io.ErrUnexpectedEOF}
		}
		for _, l := range log {
			if q.Tail != api.NoLogTail && !l.Time.Before(q.Since) {
				f(api.LogBatch{Lines: []api.LogLine{l}})
			}
		}
		return nil
	})
	got := ""
	err := read(t.Context(), "n", api.LogQuery{Follow: true, Tail: api.NoLogTail}, func(b api.LogBatch) error {
		for _, l := range b.Lines {
			got += l.Message
		}
		return nil
	})
	if err != nil || got != "outage" {
		t.Errorf("got %q, %v; want outage", got, err)
	}
}
