package booter

import (
	"fmt"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"time"

	"muster.internal/internal/testbed"
)

// TestBusRefusalsAreRateLimited checks that a client that changes its name for each
// rejection cannot flood the log, and that its rejections are still counted.
func TestBusRefusalsAreRateLimited(t *testing.T) {
	log := new(testbed.Buffer)
	b := newBus(busOptions{Log: slog.New(slog.NewTextHandler(log, nil))})
	source := netip.MustParseAddr("10.77.0.66")
	began := time.Now()
	const tries = 5000
	for n := range tries {
		b.logRejection(source, fmt.Sprintf("00112233-4455-6677-8899-%012x", n), "", "its address is not the reserved one")
	}
	most := logBurst + int(logRate*time.Since(began).Seconds()) + 1
	lines := strings.Count(log.String(), "\n")
	if lines < logBurst || lines > most {
		t.Errorf("%d lines, expected %d to %d", lines, logBurst, most)
	}
	if n := b.Counters()["bus_logs_suppressed"]; n != int64(tries-lines) {
		t.Errorf("%d lines and %d suppressed of %d", lines, n, tries)
	}
}

// TestSuppressedLogResumes checks that a repeated line is logged again after ten
// seconds, and that the overall limit recovers.
func TestSuppressedLogResumes(t *testing.T) {
	c, now := newBusCounters(), time.Unix(1795000000, 0)
	if c.suppressLog("a", now) || !c.suppressLog("a", now.Add(9*time.Second)) || c.suppressLog("a", now.Add(10*time.Second)) {
		t.Error("want one line per ten seconds")
	}
	for n := range 2 * logBurst {
		c.suppressLog(fmt.Sprint(n), now.Add(10*time.Second))
	}
	if !c.suppressLog("b", now.Add(10*time.Second)) || c.suppressLog("b", now.Add(11*time.Second)) {
		t.Error("the rate limit is not enforced or does not recover")
	}
}
