package httpapi_test

import (
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"net/textproto"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
)

func TestBusyReplicaSendsKeepalivesMoreOften(t *testing.T) {
	next, now := httpapi.KeepalivePaceForTest(), time.Now()
	for _, step := range []struct {
		name                        string
		after, late, interval, want time.Duration
	}{
		{"on time", 0, time.Millisecond, api.KeepaliveInterval, 7 * time.Second},
		{"slow rate", 0, 0, api.SlowKeepaliveInterval, 30 * time.Second},
		{"late", 0, time.Second, api.KeepaliveInterval, 4 * time.Second},
		{"on time, soon after a late one", 59 * time.Second, 0, api.KeepaliveInterval, 4 * time.Second},
		{"on time for a minute", time.Second, 0, api.KeepaliveInterval, 7 * time.Second},
	} {
		now = now.Add(step.after)
		if got := next(step.interval, now.Add(-step.late), now); got != step.want {
			t.Errorf("%s: the next keepalive comes after %v, want %v", step.name, got, step.want)
		}
	}
}

func TestKeepalivesPrecedeTheResponse(t *testing.T) {
	for _, http2 := range []bool{false, true} {
		received := make(chan struct{})
		srv := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			k, stop := httpapi.KeepAliveForTest(w, time.Millisecond)
			defer stop()
			k.Header().Set("Early", "1")
			<-received
			k.WriteHeader(http.StatusCreated)
		}))
		srv.EnableHTTP2 = http2
		srv.StartTLS()
		count, release := 0, sync.OnceFunc(func() { close(received) })
		ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{Got1xxResponse: func(status int, h textproto.MIMEHeader) error {
			if status != http.StatusProcessing || h.Get("Early") != "" {
				t.Errorf("interim response %d with %v", status, h)
			}
			if count++; count == 10 {
				release()
			}
			return nil
		}})
		req, _ := http.NewRequestWithContext(ctx, http.MethodGet, srv.URL, nil)
		resp, err := srv.Client().Do(req)
		release()
		if err != nil {
			t.Fatal(err)
		}
		if resp.Body.Close(); resp.StatusCode != http.StatusCreated || resp.Header.Get("Early") != "1" {
			t.Errorf("final response %d with %v", resp.StatusCode, resp.Header)
		}
		srv.Close()
	}
}
