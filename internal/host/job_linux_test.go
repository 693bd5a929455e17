package host

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"muster.internal/api/resource"
)

func TestAgentWorksDuringAStalledDownloadAndCancelsIt(t *testing.T) {
	t.Parallel()
	var begun, ended atomic.Int32
	mirror := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		begun.Add(1)
		<-r.Context().Done()
		ended.Add(1)
	}))
	t.Cleanup(mirror.Close)
	download := fmt.Sprintf(`{file: {path: DIR/tool, url: "%s", sha256: %s, OWNED}}`, mirror.URL, strings.Repeat("a", 64))
	motd := func(text string) string { return `{file: {path: DIR/motd, content: ` + text + `, OWNED}}` }
	p, b := newLinkPlane(t), newTestHost(t)
	b.start(p)

	p.declare(b, 1, "resources: ["+motd("one")+", "+download+"]")
	report := p.awaitReport(1, "declaration", resource.OutcomeUnknown)
	if line := report.Lines[1]; line.JobSince == nil || !strings.HasPrefix(line.Reason, "downloading since") {
		t.Errorf("the download has the line %+v, want that of a job", line)
	}

	p.declare(b, 2, "resources: ["+motd("two")+", "+download+"]")
	p.waitUntil("the other file has changed", func() bool { return b.motd() == "two" })
	if begun.Load() != 1 || ended.Load() != 0 {
		t.Errorf("%d downloads have begun and %d have ended, want the first to continue", begun.Load(), ended.Load())
	}

	p.declare(b, 3, "resources: ["+motd("two")+"]")
	p.awaitReport(3, "declaration", resource.OutcomeOK)
	p.waitUntil("the download is canceled", func() bool { return ended.Load() == 1 })
}
