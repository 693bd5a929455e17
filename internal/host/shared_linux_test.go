package host

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/shared"
)

func TestSharedSetNeedsNoReportAndOutlivesTheAgent(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	publish := func(version int64) {
		p.mu.Lock()
		p.peers = p.peers.Append(shared.New(version, map[string]string{"n1": "itself", "n2": fmt.Sprint("peer ", version)}))
		p.mu.Unlock()
	}
	awaitLoaded := func(version int64) (requests []string) {
		p.waitUntil("the version is acknowledged", func() bool {
			requests = p.requests
			return len(p.polls) > 0 && p.polls[len(p.polls)-1].Shared.Peers.Loaded == version
		})
		if want := fmt.Sprint("with peer ", version); b.motd() != want {
			t.Fatalf("the file contains %q, want %q", b.motd(), want)
		}
		return requests
	}
	publish(1)
	withPeers := strings.NewReplacer(`GENERATION\n`, "with {{ overlay.peers }}", "content", "template").Replace(oneFile)
	p.declare(b, 1, withPeers)
	r := b.start(p)
	p.awaitReport(1, "declaration", resource.OutcomeChanged)
	before := len(awaitLoaded(1))
	publish(2)
	if sent := awaitLoaded(2)[before:]; slices.ContainsFunc(sent, func(path string) bool { return !strings.HasPrefix(path, "link/next") }) {
		t.Errorf("a new version caused these requests: %q", sent)
	}
	// An apply finds the saved copy gone, and no new version comes.
	copies, _ := filepath.Glob(filepath.Join(b.state, sharedRecord(resource.SharedPeers)+".*"))
	for _, file := range append(copies, filepath.Join(b.dir, "motd")) {
		os.Remove(file)
	}
	p.declare(b, 2, withPeers)
	p.awaitReport(2, "declaration", resource.OutcomeChanged)
	awaitLoaded(2)
	r.stop()
	for missed := range int64(1000) {
		publish(3 + missed)
	}
	r = b.start(p)
	awaitLoaded(1002)
	r.stop()
	p.Close()
	os.Remove(filepath.Join(b.dir, "motd"))
	if code, text := b.run("", "reconcile"); code != 0 || b.motd() != "with peer 1002" {
		t.Errorf("without the control plane: %d %s, and the file contains %q", code, text, b.motd())
	}
}
