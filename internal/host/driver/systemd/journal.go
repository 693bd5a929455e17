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
	cursor string    // journalctl's cursor of the last entry that was read
}

// Journal returns the log of the given units, or the whole journal if there are none.
func Journal(units []string) logstream.Source { return &journal{units: units} }

func (j *journal) Tail(ctx context.Context, n int, emit func(api.LogLine)) error {
	j.began = time.Now()
	return j.run(ctx, emit, "--lines="+strconv.Itoa(n))
}

func (j *journal) PreviousBoot() logstream.Source { return previousBoot{j} }

// previousBoot is the part of a journal that the boot before the current one wrote.
type previousBoot struct{ *journal }

func (p previousBoot) Tail(ctx context.Context, n int, emit func(api.LogLine)) error {
	// Without an earlier boot, journalctl either fails or prints nothing, depending on its version and on
	// whether the journal is on a disk. So look for one line of any unit first.
	var whole journal
	err := whole.run(ctx, func(api.LogLine) {}, "--boot=-1", "--lines=1")
	if _, hasFailed := errors.AsType[*exec.ExitError](err); hasFailed {
		return fmt.Errorf("%w (%w)", logstream.ErrNoPreviousBoot, err)
	}
	if err != nil {
		return err
	}
	if whole.cursor == "" {
		return logstream.ErrNoPreviousBoot
	}
	return p.run(ctx, emit, "--boot=-1", "--lines="+strconv.Itoa(n))
}

func (j *journal) Follow(ctx context.Context, emit func(api.LogLine)) error {
	from := "--after-cursor=" + j.cursor
	if j.cursor == "" {
		from = fmt.Sprintf("--since=@%d", j.began.Unix())
	}
	if err := j.run(ctx, emit, "--follow", "--no-tail", from); err != nil {
		return err
	}
	return errors.New("journalctl stopped following the journal")
}

// command returns the journalctl command line. Each unit is passed as one argument, --unit=NAME, so
// that journalctl cannot mistake a unit's name for an option or a filter.
func (j *journal) command(options ...string) []string {
	const fields = "--output-fields=MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,_COMM"
	command := append([]string{"journalctl", "--no-pager", "--quiet", "--all", "--output=export", fields}, options...)
	for _, unit := range j.units {
		command = append(command, "--unit="+unit)
	}
	return command
}

// run runs journalctl with the given options, and emits each entry until the command ends.
func (j *journal) run(ctx context.Context, emit func(api.LogLine), options ...string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	cmd := tool.Command(ctx, j.command(options...), nil)
	stderr := &tool.Tail{Limit: 1024}
	cmd.Stderr = stderr
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if errors.Is(err, exec.ErrNotFound) {
		return errors.New("it has no journalctl; only the systemd journal and containers' logs can be read")
	}
	if err != nil {
		return fmt.Errorf("cannot run journalctl: %w", err)
	}
	readErr := readJournalExport(out, func(fields map[string]string) {
		j.cursor = fields["__CURSOR"]
		emit(journalLine(fields))
	})
	if readErr != nil {
		cancel()
	}
	waitErr := cmd.Wait()
	if err := cmp.Or(readErr, waitErr); err != nil {
		return tool.WithOutput(fmt.Errorf("journalctl failed: %w", err), stderr.WithFirstError())
	}
	return nil
}

func journalLine(fields map[string]string) api.LogLine {
	micros, _ := strconv.ParseInt(fields["__REALTIME_TIMESTAMP"], 10, 64)
	l := api.LogLine{
		Time:    time.UnixMicro(micros).UTC(),
		Source:  cmp.Or(fields["SYSLOG_IDENTIFIER"], fields["_COMM"], "unknown"),
		Message: fields["MESSAGE"],
	}
	l.Truncated = len(l.Message) >= logstream.MaxRawMessage
	l.Message = strings.TrimPrefix(l.Message, l.Source+": ") // many programs, including the agent, repeat their name
	// A bit size of 3 accepts only the syslog priorities 0 to 7.
	if n, err := strconv.ParseUint(fields["PRIORITY"], 10, 3); err == nil {
		l.Priority = api.LogPriorities[n]
	}
	return l
}

// readJournalExport calls f for each entry in systemd's Journal Export Format. Unlike
// JSON, the format allows truncating a huge value without holding all of it in memory.
func readJournalExport(r io.Reader, f func(fields map[string]string)) error {
	in, fields := bufio.NewReader(r), map[string]string{}
	for {
		line, err := logstream.ReadLine(in, logstream.MaxRawMessage+len("MESSAGE="))
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		if len(line) == 0 { // a blank line ends an entry
			if len(fields) > 0 {
				f(fields)
			}
			clear(fields)
			continue
		}
		name, value, isText := bytes.Cut(line, []byte("="))
		if !isText {
			// A binary field has only its name on the line. A 64-bit size, the value and a newline follow.
			var size uint64
			if err := binary.Read(in, binary.LittleEndian, &size); err != nil {
				return err
			}
			if value, err = logstream.ReadRecord(in, int64(min(size, math.MaxInt64))); err != nil {
				return err
			}
			if _, err := in.Discard(1); err != nil {
				return err
			}
		}
		fields[string(name)] = string(value)
	}
}
