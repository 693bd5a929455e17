package client

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/testbed"
)

type testReplica struct {
	*httptest.Server
	requests atomic.Int32
}

// newTestReplica starts a server whose port stays reserved after Close. All httptest servers have the same
// certificate, so a client would take another test's server on that port for the closed replica.
func newTestReplica(t *testing.T, h http.HandlerFunc) *testReplica {
	r := new(testReplica)
	r.Server = httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, q *http.Request) { r.requests.Add(1); h(w, q) }))
	r.Listener.Close()
	r.Listener = testbed.Listen(t)
	r.StartTLS()
	t.Cleanup(r.Close)
	return r
}

func respondOK(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte(`{}`)) }

// clientOf returns a client that trusts r, and so every httptest server.
func clientOf(t *testing.T, r *testReplica, a *Addresses) *Client {
	t.Helper()
	c, err := NewWithAddresses(a, "token", Trust{CA: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: r.Certificate().Raw})})
	if err != nil {
		t.Fatal(err)
	}
	c.Pause = func(context.Context, time.Duration) { t.Error("paused although another address was left") }
	c.timeouts.connect = callTimeout // a handshake can take seconds on a loaded machine
	t.Cleanup(c.Close)
	return c
}

func addressesOf(t *testing.T, urls ...string) *Addresses {
	t.Helper()
	a, err := NewAddresses(strings.Join(urls, ","), nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// Any request may go to another replica if it never started on the first.
func TestFailoverBeforeTheRequestStarts(t *testing.T) {
	t.Parallel()
	frozen, err := net.Listen("tcp", "127.0.0.1:0") // the kernel accepts, and nobody reads
	if err != nil {
		t.Fatal(err)
	}
	defer frozen.Close()
	cutOff := newTestReplica(t, func(w http.ResponseWriter, _ *http.Request) {
		writeProblem(w, 503, `{"code":"unavailable","type":"`+api.TypeNotStarted+`"}`)
	})
	good := newTestReplica(t, respondOK)
	c := clientOf(t, good, addressesOf(t, "https://127.0.0.1:1", "https://"+frozen.Addr().String(), cutOff.URL, good.URL))
	c.timeouts.connect = 2 * time.Second
	// The short limit is running by now, and must not apply to the replicas that follow.
	ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{GetConn: func(address string) {
		if address == frozen.Addr().String() {
			c.timeouts.connect = callTimeout
		}
	}})
	for range 2 {
		if err := c.RevokeKey(ctx, "x"); err != nil {
			t.Fatal(err)
		}
	}
	if cutOff.requests.Load() != 1 || good.requests.Load() != 2 {
		t.Errorf("%d requests to the failing replica and %d to the good one, want 1 and 2", cutOff.requests.Load(), good.requests.Load())
	}
}

func TestFailoverRepeatsOnlySafeRequests(t *testing.T) {
	t.Parallel()
	for name, fail := range map[string]http.HandlerFunc{
		"response lost": func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
		"unavailable":   func(w http.ResponseWriter, _ *http.Request) { writeProblem(w, 503, unavailableBody) },
	} {
		bad, good := newTestReplica(t, fail), newTestReplica(t, respondOK)
		c := clientOf(t, good, addressesOf(t, bad.URL, good.URL))
		if err := c.RevokeKey(t.Context(), "x"); err == nil || good.requests.Load() != 0 {
			t.Errorf("%s: a change that may have happened was repeated: %v", name, err)
		}
		if err := c.RevokeKey(t.Context(), "x"); err != nil {
			t.Errorf("%s: the next call did not go to the other replica: %v", name, err)
		}
		if _, err := clientOf(t, good, addressesOf(t, bad.URL, good.URL)).Version(t.Context()); err != nil {
			t.Errorf("%s: a read was not repeated: %v", name, err)
		}
	}
}

func TestLongPollLeavesSilentReplica(t *testing.T) {
	t.Parallel()
	// A stalled machine looks like a silent replica, so a longer limit gets another try. A client
	// that ignores keepalives fails with every limit.
	var err error
	for _, silence := range []time.Duration{2 * time.Second, 6 * time.Second, 12 * time.Second} {
		if err = pollUntilSilence(t, silence); err == nil {
			return
		}
	}
	t.Error(err)
}

// pollUntilSilence polls a replica whose keepalives stop. It returns an error if the poll ends too early.
func pollUntilSilence(t *testing.T, silence time.Duration) error {
	good := newTestReplica(t, respondOK)
	var alive atomic.Bool
	var first *testReplica
	first = newTestReplica(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet {
			w.Header().Set(api.AddressesHeader, first.URL+","+good.URL)
			respondOK(w, r)
			return
		}
		alive.Store(true)
		// Pacing: the replica sends keepalives for a fixed time.
		for end := time.Now().Add(silence * 3 / 2); time.Now().Before(end) && r.Header.Get(api.KeepaliveHeader) == "1"; time.Sleep(silence / 20) {
			w.WriteHeader(http.StatusProcessing)
		}
		alive.Store(false)
		<-t.Context().Done()
	})
	c := clientOf(t, good, addressesOf(t, first.URL))
	c.timeouts.silence = silence
	if _, err := c.Version(t.Context()); err != nil {
		t.Fatal(err)
	}
	start := time.Now()
	if _, err := c.LinkNext(t.Context(), api.LinkPoll{}); !errors.Is(err, errSilent) {
		t.Fatalf("got %v, want %v", err, errSilent)
	}
	if took := time.Since(start); alive.Load() || took < 2*silence {
		return fmt.Errorf("the poll ended after %v; want it to end only after the keepalives have", took)
	}
	c.timeouts.silence = callTimeout
	if _, err := c.LinkNext(t.Context(), api.LinkPoll{}); err != nil || good.requests.Load() != 1 {
		t.Errorf("the next poll did not go to the learned address: %v", err)
	}
	return nil
}

type recordingTransport struct {
	http.RoundTripper
	last *http.Request
}

func (t *recordingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	t.last = r
	return t.RoundTripper.RoundTrip(r)
}

func TestLongPollNoticesDropAtOnlyAddress(t *testing.T) {
	t.Parallel()
	server := newTestReplica(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost {
			<-t.Context().Done()
		}
		respondOK(w, r)
	})
	c := clientOf(t, server, addressesOf(t, server.URL))
	c.hasCertificate, c.timeouts.slowSilence = true, time.Second/2
	sent := &recordingTransport{RoundTripper: c.http.Transport} // a poll may end before the server has read it
	c.http.Transport = sent
	if _, err := c.Version(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := c.LinkNext(t.Context(), api.LinkPoll{}); !errors.Is(err, errSilent) || sent.last.Header.Get(api.KeepaliveHeader) != api.SlowKeepalives {
		t.Fatalf("%v; want the poll to ask for keepalives and to end without them", err)
	}
}

// A lateClock calls the functions of timers that last for the duration due only after they have been reset, as
// a busy process may.
type lateClock struct {
	systemClock
	due time.Duration
}

func (c lateClock) AfterFunc(d time.Duration, f func()) Timer {
	if d == c.due {
		return lateTimer(f)
	}
	return c.systemClock.AfterFunc(d, f)
}

type lateTimer func()

func (f lateTimer) Reset(time.Duration) bool { f(); return false }
func (lateTimer) Stop() bool                 { return false }

func TestSlowHandshakeWithOnlyAddressIsNotSilence(t *testing.T) {
	t.Parallel()
	server := newTestReplica(t, respondOK)
	const connect = 5 * time.Second
	addresses := addressesOf(t, server.URL)
	addresses.Clock = lateClock{due: connect}
	c := clientOf(t, server, addresses)
	c.hasCertificate, c.timeouts.connect = true, connect
	if _, err := c.LinkNext(t.Context(), api.LinkPoll{}); err != nil {
		t.Error(err)
	}
}

func TestMalformedHostIsRefused(t *testing.T) {
	for host, valid := range map[string]bool{
		"$HOST:8443": false, "a;b": false, "<host>": false, "10.0.0.256": false, "10.0.0:8443": false, "a..b": false, "*.example": false, "cp:0": false,
		"cp": true, "cp_1.example.:8443": true, "10.0.0.1": true, "[fe80::1%25eth0]:8443": true, "1.example/prefix": true, "b\u00fcro.example": true,
	} {
		if _, err := NewAddresses("https://"+host, nil, nil); (err == nil) != valid {
			t.Errorf("%s: %v", host, err)
		}
	}
}

func TestMalformedProxyIsRefusedWithoutItsPassword(t *testing.T) {
	for _, value := range []string{"http://u:Tulip/x@proxy:3128", "http://u:x@Tulip/y@proxy", "http://u:12#Tulip@proxy", "htp://proxy:1", "http://proxy:1\r"} {
		t.Setenv("HTTPS_PROXY", value)
		t.Setenv("NO_PROXY", "direct.example")
		if _, err := New("https://cp.example", "", Trust{}); err == nil || strings.Contains(err.Error(), "Tulip") {
			t.Errorf("%q: %v", value, err)
		}
		if _, err := New("https://direct.example,https://127.0.0.1", "", Trust{}); err != nil {
			t.Errorf("%q is not used, but: %v", value, err)
		}
	}
}

func TestAddressesAreLearnedAndSaved(t *testing.T) {
	t.Parallel()
	second := newTestReplica(t, respondOK)
	first := newTestReplica(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set(api.AddressesHeader, "http://plain,https://a/path,https://u@h,"+second.URL)
		respondOK(w, r)
	})
	var saved [][]string
	a, _ := NewAddresses(first.URL, nil, func(list []string) { saved = append(saved, list) })
	c := clientOf(t, first, a)
	for i := range 4 {
		if i == 2 {
			first.Close()
		}
		if _, err := c.Version(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	if want := [][]string{{first.URL, second.URL}, {second.URL, first.URL}}; !slices.EqualFunc(saved, want, slices.Equal) {
		t.Errorf("saved %q, want %q", saved, want)
	}

	second.Close()
	c.Pause = func(context.Context, time.Duration) {}
	if _, err := c.Version(t.Context()); err == nil || !strings.Contains(err.Error(), "any of its 2 addresses") {
		t.Errorf("with both replicas down: %v", err)
	}
	if c, _ := New(first.URL, "", Trust{}); c.learnsAddresses {
		t.Error("a client that trusts every public CA follows advertised addresses")
	}
}

func TestFailoverIsReportedOnce(t *testing.T) {
	t.Parallel()
	const dead = "https://127.0.0.1:1"
	var down atomic.Bool
	good := newTestReplica(t, func(w http.ResponseWriter, r *http.Request) {
		if down.Load() {
			writeProblem(w, 503, unavailableBody)
			return
		}
		respondOK(w, r)
	})
	var got []string
	a := addressesOf(t, dead, good.URL)
	a.OnFailover = func(f Failover) { got = append(got, f.String()) }
	c := clientOf(t, good, a)
	c.Pause = func(context.Context, time.Duration) {}
	for _, outage := range []bool{true, false, false, true, false} {
		down.Store(outage)
		if _, err := c.Version(t.Context()); (err != nil) != outage {
			t.Fatalf("outage %v: %v", outage, err)
		}
	}
	if want := "the control plane at " + dead + " failed (dial tcp 127.0.0.1:1: connect: connection refused); now using " + good.URL; !slices.Equal(got, []string{want}) {
		t.Errorf("reported %q, want only %q", got, want)
	}
}

func TestDeadReplicaDoesNotHideCertificateError(t *testing.T) {
	t.Parallel()
	untrusted := newTestReplica(t, respondOK)
	c, err := NewWithAddresses(addressesOf(t, "https://127.0.0.1:1", untrusted.URL), "token", Trust{Fingerprint: strings.Repeat("ab", 32)})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	c.Pause = func(context.Context, time.Duration) {}
	if err := c.RevokeKey(t.Context(), "x"); err == nil || !strings.Contains(err.Error(), untrusted.URL) {
		t.Errorf("got %v, want the error of %s", err, untrusted.URL)
	}
}
