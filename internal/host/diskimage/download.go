package diskimage

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"muster.internal/internal/sys/ctxtime"
)

// A download reads a file over HTTP, and resumes after a failure.
type download struct {
	ctx     context.Context
	cancel  func()
	url     string
	timeout time.Duration
	offset  int64
	body    io.ReadCloser
	abort   func() // ends the current request
}

// Download returns a reader for the file at url. The booter that serves the file may restart, so a read
// fails only after no data has arrived for the duration of timeout, or when ctx ends.
func Download(ctx context.Context, url string, timeout time.Duration) io.ReadCloser {
	ctx, cancel := context.WithCancel(ctx)
	return &download{ctx: ctx, cancel: cancel, url: url, timeout: timeout}
}

// Close may be called during a Read, and interrupts it.
func (d *download) Close() error {
	d.cancel()
	return nil
}

func (d *download) Read(p []byte) (int, error) {
	deadline := time.Now().Add(d.timeout)
	for {
		n, err := d.readOnce(p)
		d.offset += int64(n)
		if err == nil || err == io.EOF {
			return n, err
		}
		// Drop the failed request. The next attempt sends a new one that resumes at d.offset.
		d.abort()
		d.body = nil
		if n > 0 {
			return n, nil
		}
		if time.Now().After(deadline) {
			return 0, fmt.Errorf("no data from the booter for %s: %w", d.timeout, err)
		}
		if ctxtime.Sleep(d.ctx, d.timeout/100) != nil {
			return 0, context.Cause(d.ctx)
		}
	}
}

// readOnce reads from the response, after sending a new request if none is open. It aborts the request
// if sending and reading take longer than a quarter of d.timeout, which leaves Read time to try again.
func (d *download) readOnce(p []byte) (n int, err error) {
	ctx := d.ctx
	if d.body == nil {
		ctx, d.abort = context.WithCancel(ctx)
	}
	stalled := time.AfterFunc(d.timeout/4, d.abort)
	defer func() {
		hasStalled := !stalled.Stop()
		if hasStalled && err != nil && err != io.EOF {
			err = errors.New("the connection stalled")
		}
	}()
	if d.body == nil {
		if d.body, err = d.request(ctx); err != nil {
			return 0, err
		}
	}
	return d.body.Read(p)
}

func (d *download) request(ctx context.Context) (io.ReadCloser, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, d.url, nil)
	if err != nil {
		return nil, err
	}
	want := http.StatusOK
	if d.offset > 0 {
		r.Header.Set("Range", fmt.Sprintf("bytes=%d-", d.offset))
		want = http.StatusPartialContent
	}
	response, err := http.DefaultClient.Do(r)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != want {
		defer response.Body.Close()
		cause, _ := io.ReadAll(io.LimitReader(response.Body, 200))
		return nil, fmt.Errorf("it returned %s: %s", response.Status, strings.TrimSpace(string(cause)))
	}
	return response.Body, nil
}
