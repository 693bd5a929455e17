package vm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"time"

	"github.com/digitalocean/go-libvirt"

	"muster.internal/api"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/sys/ctxtime"
)

// Console connects the given reader and writer to the serial port of the named virtual machine. It
// disconnects any other client of that port, such as virsh. Console is a logstream.ConsoleFunc.
func Console(ctx context.Context, name string, in io.Reader, out io.Writer) error {
	c, err := connect(ctx, math.MaxInt64)
	if err != nil {
		return err
	}
	defer c.close()
	d, err := c.lookup(name)
	switch {
	case err != nil:
		return describeLibvirtError(err)
	case d.foreign:
		return errForeign
	case !d.exists():
		return errors.New("the guest is not running")
	}
	err = c.DomainOpenConsoleBidirectional(d.handle, nil, in, out, uint32(libvirt.DomainConsoleForce))
	// libvirt reports QEMU's exit as an error of the stream. A changed domain ID shows that the guest has
	// stopped or restarted, which is a normal end of the session and not an error.
	if now, e := c.lookup(name); e == nil && now.handle.ID != d.handle.ID {
		return nil
	}
	return describeLibvirtError(err)
}

func serialLogFile(name string) string { return "/var/log/libvirt/qemu/" + name + ".console" }

const (
	// maxSerialRead bounds what is read of a serial log at once.
	maxSerialRead     = 1 << 20
	serialLogInterval = 250 * time.Millisecond
)

// A serialLog reads what a guest has written to its serial port on this node. libvirt keeps and rotates
// the file. The lines have no timestamps, so each gets the file's modification time.
type serialLog struct {
	name, path string
	file       fs.FileInfo // the file's metadata at the last read; nil before the first read
	offset     int64
}

// NewSerialLog returns the serial log of the named guest.
func NewSerialLog(name string) logstream.Source {
	return &serialLog{name: name, path: serialLogFile(name)}
}

func (l *serialLog) Tail(_ context.Context, n int, emit func(api.LogLine)) error {
	text, err := l.read()
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("guest %s has not run on this node yet", l.name)
	}
	// Find the newline that precedes the last n lines. start becomes -1 if the text has no more than n.
	start := len(bytes.TrimSuffix(text, []byte("\n")))
	for ; n > 0 && start >= 0; n-- {
		start = bytes.LastIndexByte(text[:start], '\n')
	}
	l.emitLines(text[min(start+1, len(text)):], emit)
	return err
}

// Follow emits new lines until ctx ends. An unterminated line, such as a prompt, is emitted once the guest
// has been silent for a second.
func (l *serialLog) Follow(ctx context.Context, emit func(api.LogLine)) error {
	var rest []byte
	for silence := time.Duration(0); ; silence += serialLogInterval {
		text, err := l.read()
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // the file is briefly missing during a rotation
			return err
		}
		if len(text) > 0 {
			rest, silence = append(rest, text...), 0
		}
		end := bytes.LastIndexByte(rest, '\n') + 1
		if silence >= time.Second || len(rest)-end > logstream.MaxRawMessage {
			end = len(rest)
		}
		l.emitLines(rest[:end], emit)
		rest = rest[end:]
		if err := ctxtime.Sleep(ctx, serialLogInterval); err != nil {
			return err
		}
	}
}

// read returns what was written since the last call, or the last maxSerialRead bytes of that.
func (l *serialLog) read() ([]byte, error) {
	f, err := os.Open(l.path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if l.file == nil || !os.SameFile(info, l.file) || info.Size() < l.offset {
		l.offset = 0 // the file is new, or was rotated or truncated
	}
	from := max(l.offset, info.Size()-maxSerialRead)
	text := make([]byte, info.Size()-from)
	n, err := f.ReadAt(text, from)
	l.file, l.offset = info, from+int64(n)
	if err == io.EOF {
		err = nil
	}
	return text[:n], err
}

func (l *serialLog) emitLines(text []byte, emit func(api.LogLine)) {
	for line := range bytes.Lines(text) {
		line = bytes.Trim(line, "\r\n")
		cut := min(len(line), logstream.MaxRawMessage)
		emit(api.LogLine{Time: l.file.ModTime().UTC(), Source: l.name, Message: string(line[:cut]), Truncated: cut < len(line)})
	}
}
