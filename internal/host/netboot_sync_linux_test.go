package host

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"syscall"
	"testing"
	"time"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/testbed"
)

func TestBootClockStep(t *testing.T) {
	now := time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC) // the true time
	const uptime, never = 30 * time.Second, -1
	for _, c := range []struct {
		name        string
		scriptAge   time.Duration
		responseAge time.Duration
		off, want   time.Duration
	}{
		{"slow boot", 97 * time.Second, 0, 0, 0},
		{"very slow boot", 3 * time.Hour, 0, 0, 0},
		{"slow response", time.Minute, 9 * time.Second, 0, 0},
		{"clock is a little ahead", time.Minute, 0, 20 * time.Second, -20 * time.Second},
		{"clock is behind by less than the boot took", 10 * time.Minute, 0, -5 * time.Minute, 5 * time.Minute},
		{"clock keeps local time", time.Minute, 0, time.Hour, -time.Hour},
		{"no response, slow boot", 20 * time.Minute, never, 0, 0},
		{"no response, clock was reset", uptime, never, -1000 * time.Hour, 1000 * time.Hour},
		{"no response, clock is far ahead", uptime, never, 8 * time.Hour, -8 * time.Hour},
	} {
		clock := now.Add(c.off)
		var r booterReply
		if c.responseAge != never {
			r = booterReply{date: now.Add(-c.responseAge), sent: clock.Add(-c.responseAge)}
		}
		if got := bootClockStep(clock, uptime, agent.Args{Time: now.Add(-c.scriptAge)}, r); got != c.want {
			t.Errorf("%s: the clock moves by %s, want %s", c.name, got, c.want)
		}
	}
}

func TestAskBooter(t *testing.T) {
	booter := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Date", "Mon, 04 May 2026 10:00:00 GMT")
		if r.URL.Path != "/keys" {
			w.WriteHeader(http.StatusNotFound)
		}
		io.WriteString(w, "ssh-ed25519 AAAA\n")
	}))
	defer booter.Close()
	r, err := askBooter(t.Context(), agent.Args{Keys: booter.URL + "/keys"})
	if err != nil || string(r.keys) != "ssh-ed25519 AAAA\n" || !r.date.Equal(time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)) {
		t.Errorf("got %+v, %v", r, err)
	}
	for _, url := range []string{"", booter.URL + "/other"} {
		if r, err := askBooter(t.Context(), agent.Args{Keys: url}); err == nil || r.keys != nil {
			t.Errorf("%q: got %+v, %v", url, r, err)
		}
	}
}

func TestNetworkBootWaitsForItsSwitchPort(t *testing.T) {
	noRoute := &net.OpError{Op: "dial", Err: syscall.EHOSTUNREACH}
	refusal := errors.New("the booter returned 404 Not Found")
	for _, c := range []struct {
		name     string
		local    bool
		fault    error
		lasts    time.Duration
		wantErr  error
		wantWait time.Duration
	}{
		{"the port forwards late", false, noRoute, 50 * time.Second, nil, 50 * time.Second},
		{"requests time out at first", false, context.DeadlineExceeded, 50 * time.Second, nil, 50 * time.Second},
		{"the booter is gone", false, noRoute, time.Hour, noRoute, time.Minute},
		{"the booter refuses", false, refusal, time.Hour, refusal, 0},
		{"boot from disk", true, noRoute, time.Hour, noRoute, 0},
	} {
		testbed.Synctest(t, func(t *testing.T) {
			start := time.Now()
			_, err := awaitBooter(t.Context(), agent.Args{Local: c.local}, func(context.Context, agent.Args) (booterReply, error) {
				if time.Since(start) < c.lasts {
					return booterReply{}, c.fault
				}
				return booterReply{}, nil
			})
			if waited := time.Since(start); !errors.Is(err, c.wantErr) || waited != c.wantWait {
				t.Errorf("%s: got %v after %s, want %v after %s", c.name, err, waited, c.wantErr, c.wantWait)
			}
		})
	}
}
