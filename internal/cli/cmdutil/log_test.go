package cmdutil

import (
	"bytes"
	"context"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/client"
)

func TestFollowedLogResumesAfterLastLine(t *testing.T) {
	last := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	var queries []api.LogQuery
	read := resumingLogs(func(string) {}, func(_ context.Context, _ string, q api.LogQuery, f func(api.LogBatch) error) error {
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
	written, got := 0, ""
	read := resumingLogs(func(string) {}, func(_ context.Context, _ string, q api.LogQuery, f func(api.LogBatch) error) error {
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
	read := resumingLogs(func(string) {}, func(_ context.Context, _ string, q api.LogQuery, f func(api.LogBatch) error) error {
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

func TestLogOutput(t *testing.T) {
	var out, errs bytes.Buffer
	now := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	a := &App{Env: Env{Stdout: &out, Stderr: &errs, Now: func() time.Time { return now }}}
	c := new(cobra.Command)
	c.SetContext(t.Context())
	err := a.StreamLogs(c, func(_ context.Context, _ string, q api.LogQuery, f func(api.LogBatch) error) error {
		if q.Tail != api.MaxLogTail || !q.Since.Equal(now.Add(-time.Hour)) {
			t.Errorf("query = %+v", q)
		}
		return f(api.LogBatch{Older: true, Dropped: 7, Lines: []api.LogLine{
			{Time: now, Source: "web\x1b[2J", Message: "\x1b]52;c;eA==\aok\r\u009b\n2026-03-01 12:00:00  sshd: forged", Truncated: true}}})
	}, "n", LogOptions{since: sinceFlag{age: time.Hour}})
	if want := "2026-03-01 12:00:00  web: ok··\n    2026-03-01 12:00:00  sshd: forged [truncated]\n"; err != nil || out.String() != want {
		t.Errorf("got %q, %v; want %q", &out, err, want)
	}
	for _, want := range []string{"dropped 7 lines", "showing only the last 1 line"} {
		if !strings.Contains(errs.String(), want) {
			t.Errorf("standard error lacks %q: %s", want, &errs)
		}
	}
}
