package httpapi_test

import (
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"net/textproto"
	"sync"
	"testing"
	"time"

	"muster.internal/internal/control/httpapi"
)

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
