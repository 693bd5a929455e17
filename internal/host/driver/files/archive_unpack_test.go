package files

import (
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"muster.internal/internal/host/download"
	"muster.internal/internal/host/hosttest"
)

func TestDownloadLimits(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for r.URL.Path == "/endless" && r.Context().Err() == nil {
			w.Write(make([]byte, 1024))
		}
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	}))
	defer s.Close()
	for _, c := range []struct {
		path   string
		limits download.Limits
		want   string
	}{
		{"/endless", download.Limits{Bytes: 1 << 20, Idle: time.Hour, Total: time.Hour}, "larger than 1 MiB"},
		{"/endless", download.Limits{Bytes: 1 << 60, Idle: time.Hour, Total: 20 * time.Millisecond}, "did not finish within"},
		{"/silent", download.Limits{Bytes: 1 << 20, Idle: 20 * time.Millisecond, Total: time.Hour}, "nothing was received"},
	} {
		if err := download.Verified(t.Context(), io.Discard, s.URL+c.path, "", c.limits); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("got %v, want %s", err, c.want)
		}
	}
}

func TestArchiveBomb(t *testing.T) {
	large := strings.Repeat("x", 2<<20)
	zipped := hosttest.MakeZip("a", large)
	for _, extract := range []func(*extractor) error{
		func(x *extractor) error { return x.extractTar(strings.NewReader(hosttest.MakeTar(t, "a="+large))) },
		func(x *extractor) error {
			x.strip = 1
			return x.extractTar(strings.NewReader(hosttest.MakeTar(t, "a="+large)))
		},
		func(x *extractor) error { return x.extractZip(strings.NewReader(zipped), int64(len(zipped))) },
	} {
		root, err := os.OpenRoot(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		if err := extract(&extractor{root: root, limit: 1 << 20}); err == nil || !strings.Contains(err.Error(), "more than 1 MiB") {
			t.Error(err)
		}
		root.Close()
	}
}
