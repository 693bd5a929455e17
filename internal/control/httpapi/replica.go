package httpapi

import (
	"maps"
	"net/http"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/safego"
)

// advertiseCA lets clients notice a rotation. A refusal has the header too, because its cause
// may be a certificate from a retired CA.
func (a *API) advertiseCA(h http.Header) {
	if a.caDigest != nil {
		h.Set(api.CAHeader, a.caDigest())
	}
}

// advertiseAddresses tells an authenticated caller where else it can reach the control plane.
func (a *API) advertiseAddresses(h http.Header, c api.Caller) {
	if a.addresses != nil && (c.Operator != "" || c.KeyID != "" || c.NodeID != "") {
		h.Set(api.AddressesHeader, a.addresses())
	}
}

// notStarted marks an unavailable error as one after which any request can be repeated.
func notStarted(p *Problem) *api.Problem {
	marked := api.Problem(*p)
	if marked.Code == api.CodeUnavailable {
		marked.Type = api.TypeNotStarted
	}
	return &marked
}

// A keepaliveWriter sends the interim response 102 until the handler begins its own; see
// api.KeepaliveHeader. It holds the handler's headers back until then, because net/http reads
// them for every interim response.
type keepaliveWriter struct {
	http.ResponseWriter
	header http.Header // nil once the handler has begun its response

	mu    sync.Mutex
	timer *time.Timer // nil once stopped
}

// keepaliveInterval returns how often r gets keepalives, or 0 for never. With Expect,
// net/http sends an interim response of its own, which must not be written concurrently.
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

// newKeepaliveWriter starts sending keepalives. The caller must call stop.
func newKeepaliveWriter(w http.ResponseWriter, interval time.Duration) *keepaliveWriter {
	k := &keepaliveWriter{ResponseWriter: w, header: http.Header{}}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.timer = safego.After(interval, func() {
		k.mu.Lock()
		defer k.mu.Unlock()
		if k.timer != nil {
			w.WriteHeader(http.StatusProcessing)
			k.timer.Reset(interval)
		}
	})
	return k
}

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
