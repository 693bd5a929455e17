package booter

import (
	"fmt"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/testbed"
)

// TestEveryDenialIsCountedAndLogged checks that each reason and protocol has its own
// counter, and one log line with the machine, the reason, the rule and the remedy.
func TestEveryDenialIsCountedAndLogged(t *testing.T) {
	if n := len(boot.Reasons()); n >= maxReasons || n < 20 {
		t.Fatalf("%d reasons, but capacity for %d counters", n, maxReasons)
	}
	prefix := map[boot.Via]string{boot.DHCP: "dhcp_silent_", boot.TFTP: "tftp_refused_", boot.HTTP: "http_refused_"}
	now := time.Unix(1e9, 0)
	for via, pre := range prefix {
		for i, r := range boot.Reasons() {
			log, counts := new(testbed.Buffer), &counters{}
			q := newDenialLog(slog.New(slog.NewTextHandler(log, nil)), counts)
			d := boot.Decision{Serve: true, Rule: boot.RuleEnrolled, MAC: dhcp.MAC{2, 0, 0, 0, 0, byte(i)}, State: api.Enrolled, Mode: boot.Node,
				Loader: "snponly.efi", Named: &api.ImageRef{Name: "node-1", Digest: "sha256:1"}, Address: netip.MustParsePrefix("10.77.0.101/24"),
				Loop: boot.Loop{Stage: boot.Loader, Count: 5, Until: now}}.Deny(r)
			q.record(via, &d, now)
			q.record(via, &d, now.Add(time.Second)) // counted but not logged again
			if got := counts.snapshot(); len(got) != 1 || got[pre+r.String()] != 2 {
				t.Errorf("%s by %v is counted as %v", r, via, got)
			}
			output := log.String()
			if strings.Count(output, "\n") != 1 {
				t.Errorf("%s by %v is logged as %q", r, via, output)
			}
			for _, want := range []string{"not served", "mac=" + d.MAC.String(), "via=" + via.String(), "reason=" + r.String(), "rule=" + string(d.Rule), fmt.Sprintf("why=%q", d.Why())} {
				if !strings.Contains(output, want) || d.Rule == "" {
					t.Errorf("%s by %v: no %s in %q", r, via, want, output)
				}
			}
		}
	}
}
