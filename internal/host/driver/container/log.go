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
	// last is the newest timestamp read, and atLast the number of lines that had it. Many lines can
	// share a timestamp, because Podman before version 5 gives whole seconds.
	last   time.Time
	atLast int
	// finished identifies a stopped run of the container whose log was read to its end. That log is
	// not requested again, because the runtime would scan all of it for every request.
	finished string
}

// Log returns the output of the named container.
func Log(name string) logstream.Source { return &containerLog{sockets: engineSockets, name: name} }

func (c *containerLog) Tail(ctx context.Context, n int, emit func(api.LogLine)) error {
	began := time.Now()
	err := c.read(ctx, client.ContainerLogsOptions{Tail: strconv.Itoa(n)}, emit)
	if c.last.IsZero() {
		c.last = began.Truncate(time.Second) // no line was read, so let Follow start at the time of this call
	}
	return err
}

// Follow emits new lines until ctx ends. The runtime ends its stream when the container is restarted
// or replaced, so Follow reconnects. It emits an error as a line, unless that repeats the last error.
func (c *containerLog) Follow(ctx context.Context, emit func(api.LogLine)) error {
	reported := ""
	for {
		// Start a second before the newest line that was read. read skips the lines that this repeats.
		since := strconv.FormatInt(c.last.Unix()-1, 10)
		err := c.read(ctx, client.ContainerLogsOptions{Follow: true, Since: since}, emit)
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

// emitNew emits the records of a log stream, and skips those that an earlier stream has delivered.
// tty says whether the container has a terminal.
func (c *containerLog) emitNew(in *bufio.Reader, tty bool, emit func(api.LogLine)) error {
	// Earlier streams delivered all lines older than resumeAt, and the first toSkip lines with exactly
	// that timestamp.
	resumeAt, toSkip := c.last, c.atLast
	for {
		record, err := readContainerRecord(in, tty)
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		stamp, message, _ := strings.Cut(string(record), " ")
		at, err := time.Parse(time.RFC3339Nano, stamp)
		switch {
		case err != nil: // a record without a timestamp is an error message from the runtime
			return fmt.Errorf("%.200s", record)
		case at.Before(resumeAt):
			continue
		case at.Equal(resumeAt) && toSkip > 0:
			toSkip--
			continue
		case at.Equal(c.last):
			c.atLast++
		case at.After(c.last):
			c.last, c.atLast = at, 1
		}
		emit(api.LogLine{Time: at.UTC(), Source: c.name, Message: message, Truncated: len(record) >= logstream.MaxRawMessage})
	}
}

// readContainerRecord reads one log record. If the container has a terminal, a record is a line.
// Otherwise each record has a header of 8 bytes, of which the last 4 give the record's size.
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
