package client

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
)

const (
	// streamIdleTimeout is how long the client waits for data before it gives up on an event stream.
	// A working server sends at least an event without data (a checkpoint) every 15 seconds.
	streamIdleTimeout = 50 * time.Second
	// maxEventLine is the maximum length of a line in an event stream, in bytes.
	maxEventLine = 8 << 20
)

// Events streams events to f until ctx ends, f returns an error, or the stream is
// interrupted. An interruption is returned as an *Unreachable or a CodeUnavailable
// problem; to resume, call Events again with the last ID received.
func (c *Client) Events(ctx context.Context, q api.EventQuery, f func(api.FeedEvent) error) error {
	k := newCall(api.OpEvents).withQuery("subject", q.Subject).withQuery("kind", q.Kind)
	if q.After != api.FromNow {
		k.query.Set("after", strconv.FormatInt(q.After, 10)) // withQuery would omit 0
	} else if q.Last > 0 {
		k = k.withQuery("last", q.Last)
	}
	return c.stream(ctx, k, func(_, id string, data []byte) error { return dispatchEvent(id, data, f) })
}

// An sseHandler receives one server-sent event.
type sseHandler func(kind, id string, data []byte) error

// stream performs a call whose response is a stream of server-sent events. It returns the
// first error of f, or the problem that ended the stream.
func (c *Client) stream(ctx context.Context, k call, f sseHandler) error {
	streaming, cancel := context.WithCancel(ctx)
	defer cancel()
	idleTimer := time.AfterFunc(streamIdleTimeout, cancel)
	defer idleTimer.Stop()
	resp, err := c.send(streaming, k, nil, 0)
	if err != nil {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		return err
	}
	defer resp.Body.Close()
	if kind := resp.Header.Get("Content-Type"); !strings.HasPrefix(kind, api.SSEMediaType) {
		return fmt.Errorf("%s returned content type %.40q instead of an event stream (is it a muster control plane?)", addressOf(resp), kind)
	}
	err = readEvents(resp.Body, func() { idleTimer.Reset(streamIdleTimeout) }, f)
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case streaming.Err() != nil:
		return c.interrupted(resp, fmt.Errorf("no data received for %s", streamIdleTimeout))
	case errors.Is(err, errStreamInterrupted):
		return c.interrupted(resp, err)
	}
	return err
}

var errStreamInterrupted = errors.New("the event stream was interrupted")

// readEvents parses server-sent events (WHATWG HTML, section 9.2), and calls f for each event and
// onLine for each line. It always returns an error: the first error of f, the problem in the
// server's "end" event, or errStreamInterrupted. An incomplete event at the end is discarded.
func readEvents(r io.Reader, onLine func(), f sseHandler) error {
	lines := bufio.NewScanner(r)
	lines.Buffer(make([]byte, 16<<10), maxEventLine)
	var kind, id string
	var data []byte
	for lines.Scan() {
		onLine()
		line := lines.Bytes()
		// An empty line completes an event.
		if len(line) == 0 && kind == "end" {
			p := new(api.Problem)
			if json.Unmarshal(data, p) != nil || p.Code == "" {
				return errStreamInterrupted
			}
			return p
		}
		if len(line) == 0 {
			if err := f(kind, id, data); err != nil {
				return err
			}
			kind, id, data = "", "", nil
			continue
		}
		name, value, _ := bytes.Cut(line, []byte(":"))
		value = bytes.TrimPrefix(value, []byte(" "))
		switch string(name) {
		case "event":
			kind = string(value)
		case "id":
			id = string(value)
		case "data":
			if data != nil {
				data = append(data, '\n')
			}
			data = append(data, value...)
		}
	}
	if err := lines.Err(); err != nil {
		return fmt.Errorf("%w: %w", errStreamInterrupted, err)
	}
	return errStreamInterrupted
}

// dispatchEvent decodes a server-sent event and passes it to f. An event without data is a
// checkpoint, which only tells the caller from which ID to resume.
func dispatchEvent(id string, data []byte, f func(api.FeedEvent) error) error {
	if len(data) == 0 {
		n, err := strconv.ParseInt(id, 10, 64)
		if err != nil {
			return nil // with neither data nor a valid ID, there is nothing to pass on
		}
		return f(api.FeedEvent{ID: n})
	}
	var e api.FeedEvent
	if err := json.Unmarshal(data, &e); err != nil {
		return fmt.Errorf("cannot decode event: %w", err)
	}
	return f(e)
}
