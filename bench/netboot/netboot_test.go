//go:build linux

package main

import (
	"errors"
	"net/netip"
	"os"
	"testing"
	"time"

	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

// The booter must recognize the generated packets as firmware requests, or the
// benchmark would measure dropped packets.
func TestMessageIsFirmware(t *testing.T) {
	for _, c := range []struct {
		server []byte
		want   dhcp.MessageType
	}{{nil, dhcp.Discover}, {[]byte{10, 0, 0, 1}, dhcp.Request}} {
		var p dhcp.Packet
		if err := p.Parse(appendMessage(nil, 77, &exchange{machine: 70_000}, c.server)); err != nil {
			t.Fatal(err)
		}
		q, ok := boot.FromDHCP(&p)
		if !ok || q.Type != c.want || q.Class != dhcp.PXEClass || q.Arch != 7 || q.MAC.String() != macText(70_000) {
			t.Errorf("the booter reads %+v", q)
		}
		if c.server != nil && (q.ServerID != netip.MustParseAddr(serverIP) || q.Claimed.String() != addressText(70_000)) {
			t.Errorf("the REQUEST names %v of %v", q.Claimed, q.ServerID)
		}
		if p.GIAddr != netip.MustParseAddr(loadIP) {
			t.Errorf("relayed by %v", p.GIAddr)
		}
	}
}

func TestAddressesAreUnique(t *testing.T) {
	seen := map[string]bool{}
	for n := range 200_000 {
		seen[addressText(n)] = true
	}
	if len(seen) != 200_000 || addressText(0) != "10.16.0.0" || addressText(100_000) != "10.17.134.160" {
		t.Errorf("%d addresses, the first %s, the hundred thousandth %s", len(seen), addressText(0), addressText(100_000))
	}
}

func TestOption(t *testing.T) {
	p := append(make([]byte, 240), 0, 53, 1, 2, 54, 4, 10, 0, 0, 1, 255, 51, 1, 9)
	if got := findOption(p, 54); len(got) != 4 || got[0] != 10 {
		t.Errorf("option 54 = %v", got)
	}
	if got := findOption(p, 51); got != nil {
		t.Errorf("option 51 after the end option = %v, want nil", got)
	}
	if got := findOption(append(make([]byte, 240), 54, 40, 1), 54); got != nil {
		t.Errorf("truncated option = %v, want nil", got)
	}
}

func TestGoals(t *testing.T) {
	c := newComparison("work", "details", "CPU us")
	c.resultFor("muster").Values, c.resultFor("muster").Rates = []float64{5, 1, 3}, []float64{100}
	c.resultFor("kea").Values, c.resultFor("kea").Rates = []float64{10, 20}, []float64{25}
	c.addCPUGoal(0.2, "muster", "kea")
	c.addRateGoal(4, "muster", "kea")
	c.addCPUGoal(1, "muster", "absent")
	if len(c.Goals) != 2 || c.Goals[0].Measured != 0.2 || !c.Goals[0].IsMet() || c.Goals[1].Measured != 4 || !c.Goals[1].IsMet() {
		t.Errorf("%+v", c.Goals)
	}
	c.Goals[0].Measured, c.Goals[1].Measured = 0.21, 3.9
	if c.Goals[0].IsMet() || c.Goals[1].IsMet() {
		t.Errorf("a missed goal is reported as met: %+v", c.Goals)
	}
}

func TestBytesAreDeterministic(t *testing.T) {
	a, b := testBytes(1000), testBytes(2000)
	if len(a) != 1000 || string(a) != string(b[:1000]) || string(a[:32]) == string(a[32:64]) {
		t.Error("content is not deterministic, or repeats")
	}
}

// A third-party server that fails or does not start loses its rounds without affecting
// the others. A failure of muster-booter is an error.
func TestPeerFailureLosesRound(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("needs root to create network namespaces and control groups")
	}
	b, err := newBench(settings{rounds: 2})
	if err != nil {
		t.Skip("cannot create the namespaces and control group: ", err)
	}
	defer b.close()
	sleeps := []string{"sleep", "1000"}
	for _, tt := range []struct {
		name   string
		other  server
		failed bool
	}{
		{"does not start", server{name: "other", args: []string{"false"}, peer: true}, false},
		{"fails", server{name: "other", args: sleeps, peer: true}, false},
		{"is not a peer", server{name: "other", args: sleeps}, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := newComparison("work", "details", "CPU s")
			err := b.compare(t.Context(), c, []server{tt.other, {name: "muster", args: sleeps}},
				func(s server) bool { return s.args[0] == "sleep" },
				func(t *serverRun, r *result) (int, int, time.Duration, error) {
					if t.server.name == "other" {
						return 0, 1, time.Second, errors.New("injected failure")
					}
					return 1, 0, time.Second, nil
				}, 1)
			if tt.failed != (err != nil) {
				t.Fatal(err)
			}
			if err == nil && (c.resultFor("other").Lost != 2 || len(c.resultFor("other").Values) != 0 || len(c.resultFor("muster").Values) != 2) {
				t.Errorf("other %+v, muster %+v", c.resultFor("other"), c.resultFor("muster"))
			}
		})
	}
}
