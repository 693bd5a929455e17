package lab

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// qmp is a QEMU Machine Protocol client for a virtual machine's monitor.
type qmp struct {
	mu    sync.Mutex
	conn  net.Conn
	in    *json.Decoder
	ready bool // capabilities have been negotiated
}

// newQMP returns a client and the socket for QEMU to inherit. It uses a socket pair, because the path
// of a named Unix socket could exceed the length limit or be left behind.
func newQMP() (*qmp, *os.File, error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, os.NewSyscallError("socketpair", err)
	}
	localEnd, qemuEnd := os.NewFile(uintptr(fds[0]), "monitor"), os.NewFile(uintptr(fds[1]), "monitor")
	defer localEnd.Close()
	c, err := net.FileConn(localEnd)
	if err != nil {
		qemuEnd.Close()
		return nil, nil, err
	}
	return &qmp{conn: c, in: json.NewDecoder(c)}, qemuEnd, nil
}

func (q *qmp) do(command string, args map[string]any) error {
	_, err := q.query(command, args)
	return err
}

// query executes one command and returns its result. It ignores QEMU's asynchronous event messages.
func (q *qmp) query(command string, args map[string]any) (json.RawMessage, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.conn.SetDeadline(time.Now().Add(20 * time.Second))
	if !q.ready {
		var hello json.RawMessage
		if err := q.in.Decode(&hello); err != nil {
			return nil, fmt.Errorf("QEMU monitor: %w", err)
		}
		q.ready = true
		if _, err := q.roundTrip("qmp_capabilities", nil); err != nil {
			return nil, err
		}
	}
	return q.roundTrip(command, args)
}

func (q *qmp) roundTrip(command string, args map[string]any) (json.RawMessage, error) {
	req := map[string]any{"execute": command}
	if args != nil {
		req["arguments"] = args
	}
	if err := json.NewEncoder(q.conn).Encode(req); err != nil {
		return nil, fmt.Errorf("QEMU monitor: %s: %w", command, err)
	}
	for {
		var r struct {
			Return json.RawMessage `json:"return"`
			Error  *struct {
				Desc string `json:"desc"`
			} `json:"error"`
		}
		if err := q.in.Decode(&r); err != nil {
			return nil, fmt.Errorf("QEMU monitor: %s: %w", command, err)
		}
		switch {
		case r.Error != nil:
			return nil, fmt.Errorf("QEMU monitor: %s: %s", command, r.Error.Desc)
		case r.Return != nil:
			return r.Return, nil
		}
	}
}
