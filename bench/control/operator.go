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
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/bench/measure"
	"muster.internal/bench/plane"
	"muster.internal/client"
)

// operatorEnv is the environment variable that makes this program run as the operator subprocess.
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

// These are the messages that the operator subprocess reads after its operatorConfig.
const (
	msgDown  = "down"  // musterd is about to be killed
	msgUp    = "up"    // musterd has restarted
	msgStats = "stats" // asks for the latencies and the number of failures since the previous msgStats
)

func (o *operator) send(what string) error {
	_, err := fmt.Fprintln(o.to, what)
	return err
}

// operatorStats describes the operator's requests in one phase.
type operatorStats struct {
	Median, Slowest time.Duration
	Failed          int64
}

func (o *operator) collectStats() (s operatorStats, err error) {
	if err := o.send(msgStats); err != nil {
		return s, err
	}
	if _, err := fmt.Fscanln(o.from, &s.Median, &s.Slowest, &s.Failed); err != nil {
		return s, fmt.Errorf("cannot read from the operator process: %w", err)
	}
	return s, nil
}

func (o *operator) close() { stopSubprocess(o.cmd) }

// A latencyTracker measures the operator's requests.
type latencyTracker struct {
	since atomic.Int64 // start of the current request, in Unix nanoseconds; 0 if none
	up    atomic.Int64 // when musterd last came up, in Unix nanoseconds; math.MaxInt64 while it is down

	failed atomic.Int64

	mu    sync.Mutex
	waits []float64 // in nanoseconds
}

// recordWait records the duration of the current request, excluding time when musterd
// was down.
func (l *latencyTracker) recordWait() {
	since := l.since.Load()
	wait := time.Now().UnixNano() - max(since, l.up.Load())
	if since != 0 && wait > 0 {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.waits = append(l.waits, float64(wait))
	}
}

// takeWaits returns the median and the longest wait since the last call, in nanoseconds.
func (l *latencyTracker) takeWaits() (median, slowest int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := l.waits
	l.waits = nil
	return int64(measure.Median(all)), int64(slices.Max(append(all, 0)))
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
		// Send only one request per second. Otherwise these requests would cost musterd more CPU time
		// than the small changes whose cost the benchmark measures.
		for ; ; time.Sleep(time.Second) {
			began := time.Now().UnixNano()
			l.since.Store(began)
			_, err := c.Node(context.Background(), s.Node)
			l.recordWait() // the duration of a failed request counts too
			// A failure is expected, and not counted, if the request began before musterd was up again.
			if err != nil && began > l.up.Load() {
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
			l.recordWait() // include a request that is still waiting for its response
			median, slowest := l.takeWaits()
			fmt.Println(median, slowest, l.failed.Swap(0))
		}
	}
	return in.Err()
}
