package httpapi

import (
	"maps"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

// advertiseCA sets the header with the CA's digest, by which clients notice that the CA was rotated. A
// refused request gets the header too, because the cause may be a certificate from a retired CA.
func (a *API) advertiseCA(h http.Header) {
	if a.caDigest != nil {
		h.Set(api.CAHeader, a.caDigest())
	}
}

// advertiseAddresses tells an authenticated caller where else it can reach the control plane.
func (a *API) advertiseAddresses(h http.Header, c api.Caller) {
	isAuthenticated := !isAnonymous(c) || c.NodeID != ""
	if a.addresses != nil && isAuthenticated {
		h.Set(api.AddressesHeader, a.addresses())
	}
}

// notStarted returns a copy of p. If its code is CodeUnavailable, the copy also says that the request has
// not started, so the client can safely repeat even a request that changes something.
func notStarted(p *Problem) *api.Problem {
	marked := api.Problem(*p)
	if marked.Code == api.CodeUnavailable {
		marked.Type = api.TypeNotStarted
	}
	return &marked
}

// A keepaliveWriter sends the interim response 102 at intervals, until the handler begins its own response;
// see api.KeepaliveHeader. Until then the handler writes its headers to a separate map, because net/http
// reads the real map, from the timer's goroutine, for every interim response.
type keepaliveWriter struct {
	http.ResponseWriter
	header http.Header // nil once the handler has begun its response

	mu    sync.Mutex
	timer *time.Timer // nil once stopped
}

// keepaliveInterval returns when r gets its first keepalive, or 0 for never. A request with an Expect header
// gets none, because net/http sends its own interim response then, and two must not be written at once.
func keepaliveInterval(r *http.Request) time.Duration {
	if r.Header.Get("Expect") != "" || !r.ProtoAtLeast(1, 1) {
		return 0
	}
	switch r.Header.Get(api.KeepaliveHeader) {
	case "1":
		return api.KeepaliveInterval
	case api.SlowKeepalives:
		return api.SlowKeepaliveInterval
	}
	return 0
}

// Each keepalive wakes an idle agent, so a replica that sends them on time sends them as rarely as the
// client's limit on silence allows. A busy replica needs the wider margin of api.KeepaliveInterval, or its
// clients would take it for frozen, and add their handshakes to the load. So does the first keepalive of a
// request, because the request may have waited to be read.
const (
	relaxedKeepaliveInterval = 7 * time.Second
	lateKeepalive            = 250 * time.Millisecond // a keepalive that is this late shows that the replica is busy
	busyPeriod               = time.Minute            // how long the replica then counts as busy
)

// A keepalivePace chooses the time between keepalives for all requests of a replica.
type keepalivePace struct{ lastLate atomic.Pointer[time.Time] }

// next returns the time until a request's next keepalive. The previous one was due at the time dueAt, and was
// sent now. interval is the result of keepaliveInterval.
func (p *keepalivePace) next(interval time.Duration, dueAt, now time.Time) time.Duration {
	if now.Sub(dueAt) >= lateKeepalive {
		p.lastLate.Store(new(now))
	}
	lastLate := p.lastLate.Load()
	isBusy := lastLate != nil && now.Sub(*lastLate) < busyPeriod
	if interval == api.KeepaliveInterval && !isBusy {
		return relaxedKeepaliveInterval
	}
	return interval
}

// newKeepaliveWriter starts sending keepalives. The caller must call stop.
func newKeepaliveWriter(w http.ResponseWriter, interval time.Duration, pace *keepalivePace) *keepaliveWriter {
	k := &keepaliveWriter{ResponseWriter: w, header: http.Header{}}
	k.mu.Lock()
	defer k.mu.Unlock()
	dueAt := time.Now().Add(ctxtime.Align(interval))
	k.timer = safego.After(time.Until(dueAt), func() {
		k.mu.Lock()
		defer k.mu.Unlock()
		if k.timer != nil {
			w.WriteHeader(http.StatusProcessing)
			now := time.Now()
			dueAt = now.Add(ctxtime.Align(pace.next(interval, dueAt, now)))
			k.timer.Reset(time.Until(dueAt))
		}
	})
	return k
}

// stop ends the keepalives, and moves the handler's headers to the real response. It may be called again.
func (k *keepaliveWriter) stop() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.timer != nil {
		k.timer.Stop()
		maps.Copy(k.ResponseWriter.Header(), k.header)
		k.timer, k.header = nil, nil
	}
}

func (k *keepaliveWriter) Unwrap() http.ResponseWriter { return k.ResponseWriter }

func (k *keepaliveWriter) Header() http.Header {
	if k.header != nil {
		return k.header
	}
	return k.ResponseWriter.Header()
}

func (k *keepaliveWriter) WriteHeader(status int) {
	k.stop()
	k.ResponseWriter.WriteHeader(status)
}

func (k *keepaliveWriter) Write(b []byte) (int, error) {
	k.stop()
	return k.ResponseWriter.Write(b)
}

// FlushError implements http.ResponseController's Flush.
func (k *keepaliveWriter) FlushError() error {
	k.stop()
	return http.NewResponseController(k.ResponseWriter).Flush()
}
