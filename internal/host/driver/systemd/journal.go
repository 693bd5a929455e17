package systemd

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/host/tool"
)

// A journal reads the systemd journal with journalctl, because libsystemd needs cgo.
type journal struct {
	units  []string  // empty for all
	began  time.Time // when Tail was called
	cursor string    // of the last entry read
}

// Journal returns the log of the given units, or the whole journal if there are none.
func Journal(units []string) logstream.Source { return &journal{units: units} }

func (j *journal) Tail(ctx context.Context, n int, emit func(api.LogLine)) error {
	j.began = time.Now()
	return j.run(ctx, emit, "--lines="+strconv.Itoa(n))
}

func (j *journal) Follow(ctx context.Context, emit func(api.LogLine)) error {
	from := "--after-cursor=" + j.cursor
	if j.cursor == "" {
		from = fmt.Sprintf("--since=@%d", j.began.Unix())
	}
	return cmp.Or(j.run(ctx, emit, "--follow", "--no-tail", from), errors.New("journalctl stopped following the journal"))
}

// command returns the journalctl command line. Each unit is joined to its option, so that
// no name can be taken for an option or a match.
func (j *journal) command(options ...string) []string {
	command := append([]string{"journalctl", "--no-pager", "--quiet", "--all", "--output=export", "--output-fields=MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,_COMM"}, options...)
	for _, unit := range j.units {
		command = append(command, "--unit="+unit)
	}
	return command
}

func (j *journal) run(ctx context.Context, emit func(api.LogLine), options ...string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	cmd, stderr := tool.Command(ctx, j.command(options...), nil), &tool.Tail{Limit: 1024}
	cmd.Stderr = stderr
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if errors.Is(err, exec.ErrNotFound) {
		return errors.New("it has no journalctl; only the systemd journal and containers' logs can be read")
	} else if err != nil {
		return fmt.Errorf("cannot run journalctl: %w", err)
	}
	readErr := readJournalExport(out, func(fields map[string]string) {
		j.cursor = fields["__CURSOR"]
		emit(journalLine(fields))
	})
	if readErr != nil {
		cancel()
	}
	if err := cmp.Or(readErr, cmd.Wait()); err != nil {
		return tool.WithOutput(fmt.Errorf("journalctl failed: %w", err), stderr.WithFirstError())
	}
	return nil
}

func journalLine(fields map[string]string) api.LogLine {
	micros, _ := strconv.ParseInt(fields["__REALTIME_TIMESTAMP"], 10, 64)
	l := api.LogLine{Time: time.UnixMicro(micros).UTC(), Source: cmp.Or(fields["SYSLOG_IDENTIFIER"], fields["_COMM"], "unknown"), Message: fields["MESSAGE"]}
	l.Truncated = len(l.Message) >= logstream.MaxRawMessage
	l.Message = strings.TrimPrefix(l.Message, l.Source+": ") // many programs, including the agent, repeat their name
	if n, err := strconv.ParseUint(fields["PRIORITY"], 10, 3); err == nil {
		l.Priority = api.LogPriorities[n]
	}
	return l
}

// readJournalExport calls f for each entry in systemd's Journal Export Format. Unlike
// JSON, the format lets a huge value be cut while it is read.
func readJournalExport(r io.Reader, f func(fields map[string]string)) error {
	in, fields := bufio.NewReader(r), map[string]string{}
	for {
		line, err := logstream.ReadLine(in, logstream.MaxRawMessage+len("MESSAGE="))
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if len(line) == 0 {
			if len(fields) > 0 {
				f(fields)
			}
			clear(fields)
			continue
		}
		name, value, isText := bytes.Cut(line, []byte("="))
		if !isText {
			var size uint64
			if err := binary.Read(in, binary.LittleEndian, &size); err != nil {
				return err
			}
			if value, err = logstream.ReadRecord(in, int64(min(size, math.MaxInt64))); err != nil {
				return err
			}
			if _, err := in.Discard(1); err != nil { // the newline
				return err
			}
		}
		fields[string(name)] = string(value)
	}
}
