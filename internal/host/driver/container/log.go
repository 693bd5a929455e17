package container

import (
	"bufio"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/moby/moby/client"

	"muster.internal/api"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/sys/ctxtime"
)

// reattachInterval is how often a stopped container is checked for new lines.
const reattachInterval = time.Second

// A containerLog reads a container's output from its runtime.
type containerLog struct {
	sockets []string
	name    string
	// last is the newest timestamp read, and atLast the number of lines that had it. Podman
	// before version 5 gives whole seconds.
	last   time.Time
	atLast int
	// finished identifies a stopped run whose log was read to its end. The runtime would
	// scan the whole log again for every attempt.
	finished string
}

// Log returns the output of the named container.
func Log(name string) logstream.Source { return &containerLog{sockets: engineSockets, name: name} }

func (c *containerLog) Tail(ctx context.Context, n int, emit func(api.LogLine)) error {
	began := time.Now()
	err := c.read(ctx, client.ContainerLogsOptions{Tail: strconv.Itoa(n)}, emit)
	if c.last.IsZero() {
		c.last = began.Truncate(time.Second)
	}
	return err
}

// Follow outlasts restarts and replacements of the container, each of which ends the
// runtime's stream. It reports each new error as a line.
func (c *containerLog) Follow(ctx context.Context, emit func(api.LogLine)) error {
	for reported := ""; ; {
		err := c.read(ctx, client.ContainerLogsOptions{Follow: true, Since: strconv.FormatInt(c.last.Unix()-1, 10)}, emit)
		if err != nil && ctx.Err() == nil && err.Error() != reported {
			reported = err.Error()
			emit(api.LogLine{Time: time.Now().UTC(), Source: "muster-host", Priority: "warning", Message: reported})
		}
		if err := ctxtime.Sleep(ctx, reattachInterval); err != nil {
			return err
		}
	}
}

// read emits the lines that query selects, except those that were read before.
func (c *containerLog) read(ctx context.Context, query client.ContainerLogsOptions, emit func(api.LogLine)) error {
	e, err := findEngine(c.sockets)
	if err != nil {
		return err
	}
	defer e.api.Close()
	info, err := e.inspectContext(ctx, c.name)
	if err != nil {
		return err
	}
	if info == nil {
		return fmt.Errorf("container %s does not exist", c.name)
	}
	run := info.instance()
	if run == c.finished {
		return nil
	}
	query.ShowStdout, query.ShowStderr, query.Timestamps = true, true, true
	stream, err := e.api.ContainerLogs(ctx, info.ID, query)
	if err == nil {
		defer stream.Close()
		err = c.emitNew(bufio.NewReader(stream), info.Config.Tty, emit)
	}
	if err != nil {
		return fmt.Errorf("cannot read the log of container %s: %w", c.name, err)
	}
	if !info.State.Running {
		c.finished = run
	}
	return nil
}

func (c *containerLog) emitNew(in *bufio.Reader, tty bool, emit func(api.LogLine)) error {
	known, repeats := c.last, c.atLast
	for {
		record, err := readContainerRecord(in, tty)
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		stamp, message, _ := strings.Cut(string(record), " ")
		at, err := time.Parse(time.RFC3339Nano, stamp)
		switch {
		case err != nil: // the runtime's own error message
			return fmt.Errorf("%.200s", record)
		case at.Before(known):
			continue
		case at.Equal(known) && repeats > 0:
			repeats--
			continue
		case at.Equal(c.last):
			c.atLast++
		case at.After(c.last):
			c.last, c.atLast = at, 1
		}
		emit(api.LogLine{Time: at.UTC(), Source: c.name, Message: message, Truncated: len(record) >= logstream.MaxRawMessage})
	}
}

// readContainerRecord reads one log record. Without a terminal, each has a header of 8
// bytes that ends in its size.
func readContainerRecord(in *bufio.Reader, tty bool) ([]byte, error) {
	if tty {
		return logstream.ReadLine(in, logstream.MaxRawMessage)
	}
	var header [8]byte
	if _, err := io.ReadFull(in, header[:]); err != nil {
		return nil, err
	}
	return logstream.ReadRecord(in, int64(binary.BigEndian.Uint32(header[4:])))
}
