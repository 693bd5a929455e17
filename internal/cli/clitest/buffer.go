package clitest

import (
	"bytes"
	"regexp"
	"sync"
	"testing"
	"time"

	"muster.internal/internal/testbed"
)

// Buffer collects a running command's output.
type Buffer struct {
	mu      sync.Mutex
	b       bytes.Buffer
	written chan struct{}
}

// NewBuffer returns an empty buffer.
func NewBuffer() *Buffer { return &Buffer{written: make(chan struct{}, 1)} }

// Write appends p, and wakes WaitFor.
func (l *Buffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	select {
	case l.written <- struct{}{}:
	default:
	}
	return l.b.Write(p)
}

func (l *Buffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// WaitFor waits until the output matches pattern.
func (l *Buffer) WaitFor(t testing.TB, pattern string) {
	t.Helper()
	re := regexp.MustCompile(pattern)
	limit := time.NewTimer(testbed.Patience)
	defer limit.Stop()
	for !re.MatchString(l.String()) {
		select {
		case <-l.written:
		case <-limit.C:
			t.Fatalf("timed out waiting for %q:\n%s", pattern, l.String())
		}
	}
}
