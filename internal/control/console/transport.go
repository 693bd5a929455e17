package console

import (
	"context"
	"io"
	"net/http"
	"strconv"
	"sync"

	"muster.internal/client"
	"muster.internal/internal/sys/safego"
)

// newClient returns an API client that acts for the sender of r.
func (c *Console) newClient(r *http.Request, token string) *client.Client {
	return client.NewWithTransport("https://"+inProcessHost, token, handlerTransport{c.api, r.RemoteAddr})
}

const inProcessHost = "localhost"

// A handlerTransport delivers requests to a handler in this process. The handler sees the
// browser's address, so that rate limits and the audit log use that address.
type handlerTransport struct {
	handler    http.Handler
	remoteAddr string
}

// RoundTrip returns once the handler has written its header. The body is streamed.
func (t handlerTransport) RoundTrip(out *http.Request) (*http.Response, error) {
	ctx, cancel := context.WithCancel(out.Context())
	in := out.Clone(ctx)
	in.RemoteAddr = t.remoteAddr
	if in.Body == nil {
		in.Body = http.NoBody
	}
	body, pipe := io.Pipe()
	safego.OnDone(ctx, func() { pipe.CloseWithError(ctx.Err()) })
	w := &pipeResponse{header: http.Header{}, pipe: pipe, response: make(chan *http.Response, 1)}
	safego.Go(nil, func() {
		defer func() {
			// The API recovers from every panic except http.ErrAbortHandler, with which a handler aborts
			// its response. The client must then see a truncated body.
			if recover() != nil {
				pipe.CloseWithError(io.ErrUnexpectedEOF)
			}
			// A handler may write nothing once the request is canceled. That must not count as status 200,
			// so the channel is closed and RoundTrip returns the context's error.
			if ctx.Err() != nil {
				w.once.Do(func() { close(w.response) })
			}
			w.WriteHeader(http.StatusOK)
			pipe.Close()
			in.Body.Close()
		}()
		t.handler.ServeHTTP(w, in)
	})
	resp, answered := <-w.response
	if !answered {
		cancel()
		return nil, ctx.Err()
	}
	resp.Request = out
	resp.Body = cancelOnClose{body, cancel}
	return resp, nil
}

type cancelOnClose struct {
	io.Reader
	cancel context.CancelFunc
}

func (c cancelOnClose) Close() error {
	c.cancel()
	return nil
}

// A pipeResponse is the http.ResponseWriter of a handlerTransport.
type pipeResponse struct {
	header   http.Header
	pipe     *io.PipeWriter
	response chan *http.Response
	once     sync.Once
}

func (w *pipeResponse) Header() http.Header { return w.header }

func (w *pipeResponse) Flush() { w.WriteHeader(http.StatusOK) }

func (w *pipeResponse) WriteHeader(code int) {
	w.once.Do(func() {
		w.response <- &http.Response{
			StatusCode:    code,
			Status:        strconv.Itoa(code) + " " + http.StatusText(code),
			Header:        w.header.Clone(),
			ContentLength: -1,
		}
	})
}

func (w *pipeResponse) Write(b []byte) (int, error) {
	w.WriteHeader(http.StatusOK)
	return w.pipe.Write(b)
}
