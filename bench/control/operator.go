//go:build linux

package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"os/exec"
	"sync/atomic"
	"time"

	"muster.internal/bench/plane"
	"muster.internal/client"
)

// operatorEnv makes this program run as the operator subprocess.
const operatorEnv = "MUSTER_BENCH_OPERATOR"

// An operator repeatedly fetches one node, as a dashboard would. It is a separate
// process, because otherwise it would measure scheduling delays behind thousands of
// simulated hosts.
type operator struct {
	cmd  *exec.Cmd
	to   io.Writer
	from *bufio.Reader
}

// An operatorConfig is the first message to the operator subprocess.
type operatorConfig struct {
	URL, Token, Node string
	CA               []byte
}

func newOperator(m *plane.Musterd, node string) (_ *operator, err error) {
	o := new(operator)
	if o.cmd, err = subprocess(operatorEnv + "=1"); err != nil {
		return nil, err
	}
	in, err := o.cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	out, err := o.cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	o.to, o.from = in, bufio.NewReader(out)
	if err := o.cmd.Start(); err != nil {
		return nil, err
	}
	return o, json.NewEncoder(o.to).Encode(operatorConfig{m.URL(), m.Token, node, m.CA})
}

// Later messages to the operator subprocess: musterd is down, musterd is up, and a
// request for the maximum latency and failure count since the previous request.
const (
	msgDown  = "down"
	msgUp    = "up"
	msgStats = "worst"
)

func (o *operator) send(what string) error {
	_, err := fmt.Fprintln(o.to, what)
	return err
}

func (o *operator) collectStats() (wait time.Duration, failed int64, err error) {
	if err := o.send(msgStats); err != nil {
		return 0, 0, err
	}
	if _, err := fmt.Fscanln(o.from, &wait, &failed); err != nil {
		return 0, 0, fmt.Errorf("cannot read from the operator process: %w", err)
	}
	return wait, failed, nil
}

func (o *operator) close() { stopSubprocess(o.cmd) }

// A latencyTracker measures the operator's requests.
type latencyTracker struct {
	since atomic.Int64 // start of the current request; 0 if none
	up    atomic.Int64 // when musterd last came up
	worst atomic.Int64

	failed atomic.Int64
}

// recordWait records the duration of the current request, excluding time when musterd
// was down.
func (l *latencyTracker) recordWait() {
	if since := l.since.Load(); since != 0 {
		storeMax(&l.worst, time.Duration(time.Now().UnixNano()-max(since, l.up.Load())))
	}
}

// runOperator is the main function of the operator subprocess.
func runOperator() error {
	in := bufio.NewScanner(os.Stdin)
	in.Scan()
	var s operatorConfig
	if err := json.Unmarshal(in.Bytes(), &s); err != nil {
		return err
	}
	c, err := client.New(s.URL, s.Token, client.Trust{CA: s.CA})
	if err != nil {
		return err
	}
	var l latencyTracker
	go func() {
		for ; ; time.Sleep(200 * time.Millisecond) {
			began := time.Now().UnixNano()
			l.since.Store(began)
			_, err := c.Node(context.Background(), s.Node)
			l.recordWait()                         // a failed request counts as waiting too
			if err != nil && began > l.up.Load() { // no call can succeed while musterd is down
				l.failed.Add(1)
			}
			l.since.Store(0)
		}
	}()
	for in.Scan() {
		switch in.Text() {
		case msgDown:
			l.up.Store(math.MaxInt64)
		case msgUp:
			l.up.Store(time.Now().UnixNano())
		case msgStats:
			l.recordWait()
			fmt.Println(l.worst.Swap(0), l.failed.Swap(0))
		}
	}
	return in.Err()
}
