package booter

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/internal/image"
	"muster.internal/internal/testbed"
)

var kernel = strings.Repeat("kernel", 100000) // the kernel that startServing stages

func fileURL(b *Booter, mac string) string {
	return fmt.Sprintf("http://127.0.0.1:%d/boot/%s/file/%s", b.Ports().HTTP, mac, strings.TrimPrefix(image.DigestOf([]byte(kernel)), "sha256:"))
}

func TestHTTPFiles(t *testing.T) {
	b, _ := startServing(t)
	url := fileURL(b, "52-54-00-77-00-01")
	do := func(method string, header ...string) (*http.Response, []byte) {
		t.Helper()
		r, err := http.NewRequest(method, url, nil)
		if err != nil {
			t.Fatal(err)
		}
		for i := 0; i < len(header); i += 2 {
			r.Header.Set(header[i], header[i+1])
		}
		a, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		defer a.Body.Close()
		body, err := io.ReadAll(a.Body)
		if err != nil {
			t.Fatal(err)
		}
		return a, body
	}
	if a, body := do("GET"); a.StatusCode != 200 || string(body) != kernel || a.Header.Get("Accept-Ranges") != "bytes" {
		t.Errorf("GET: %s, %d bytes", a.Status, len(body))
	}
	if a, body := do("HEAD"); a.StatusCode != 200 || len(body) != 0 || a.ContentLength != int64(len(kernel)) {
		t.Errorf("HEAD: %s, %d bytes, length %d", a.Status, len(body), a.ContentLength)
	}
	tests := []struct {
		ranges string
		status int
		want   string
	}{
		{"bytes=0-5", 206, "kernel"}, {"bytes=599994-", 206, "kernel"}, {"bytes=-3", 206, "nel"},
		{"bytes=600000-", 416, ""}, {"bytes=7-12", 206, kernel[7:13]}, {"nonsense", 416, ""},
	}
	for _, tt := range tests {
		a, body := do("GET", "Range", tt.ranges)
		if a.StatusCode != tt.status || tt.want != "" && string(body) != tt.want {
			t.Errorf("%s: %s, %d bytes", tt.ranges, a.Status, len(body))
		}
	}
	a, _ := do("GET")
	if a, body := do("GET", "If-None-Match", a.Header.Get("ETag")); a.StatusCode != 304 || len(body) != 0 {
		t.Errorf("unchanged: %s", a.Status)
	}
	if a, _ := do("POST"); a.StatusCode != 405 || a.Header.Get("Allow") != "GET, HEAD" {
		t.Errorf("POST: %s", a.Status)
	}
}

// TestHTTPRefusals checks that HTTP applies the same decisions as DHCP, so a machine
// can fetch only what it boots, and that paths are never redirected.
func TestHTTPRefusals(t *testing.T) {
	b, _ := startServing(t)
	base := fmt.Sprintf("http://127.0.0.1:%d", b.Ports().HTTP)
	client := &http.Client{CheckRedirect: func(r *http.Request, _ []*http.Request) error { return fmt.Errorf("redirect to %s", r.URL) }}
	for path, want := range map[string]int{
		"/boot/52-54-00-77-00-01/start.ipxe":                                      200,
		"/boot/52:54:00:77:00:01/start.ipxe":                                      200,
		"/boot/52-54-00-77-00-03/start.ipxe":                                      404,
		"/boot/52-54-00-77-00-03/script.ipxe":                                     404,
		"/boot/52-54-00-77-00-03/file/" + fileURL(b, "")[len(fileURL(b, ""))-64:]: 404,
		"/boot/52-54-00-77-00-99/start.ipxe":                                      404,
		"/boot/52-54-00-77-00-01/file/" + strings.Repeat("0", 64):                 404,
		"/boot/52-54-00-77-00-01/file/../../../etc/passwd":                        404,
		"/boot//52-54-00-77-00-01/start.ipxe":                                     200,
		"//boot/52-54-00-77-00-01/start.ipxe":                                     200,
		"/./boot/52-54-00-77-00-01//snponly.efi":                                  200,
		"/a/../boot/52-54-00-77-00-01/start.ipxe":                                 200,
		"/boot/52-54-00-77-00-01/../52-54-00-77-00-03/start.ipxe":                 404,
		"/boot/52-54-00-77-00-01":                                                 404,
		"/boot/52-54-00-77-00-01/":                                                404,
		"/":                                                                       404,
		"/healthz":                                                                200,
	} {
		r, err := client.Get(base + path)
		if err != nil {
			t.Errorf("%s: %v", path, err)
			continue
		}
		body, _ := io.ReadAll(r.Body)
		r.Body.Close()
		if r.StatusCode != want {
			t.Errorf("%s: %s, want %d", path, r.Status, want)
		}
		if want == 404 && len(body) < 10 {
			t.Errorf("%s: no reason given: %q", path, body)
		}
	}
	if n := b.Counters(); n["http_refused_decommissioned"] != 4 || n["http_refused_not_offered"] != 1 || n["http_refused_no_such_file"] != 4 {
		t.Errorf("%v", n)
	}
}

func TestServiceTag(t *testing.T) {
	for query, want := range map[string]string{
		"uuid=x&serial=SN%207&x&product=PC&serial=no": "SN 7&x",
		"serial=%20ABC%20&product=":                   "ABC",
		"uuid=x&serial=&product=PC":                   "",
		"uuid=x":                                      "",
		"serial=50%&product=x":                        "50%",
		"serial=a%00b%0Ac":                            "a.b.c",
		"serial=" + strings.Repeat("x", 100):          strings.Repeat("x", 64),
	} {
		if got := serviceTag(query); got != want {
			t.Errorf("%s: %q, want %q", query, got, want)
		}
	}
}

// TestKeepAlive dials by itself, because an http.Client may drop a good connection on a busy machine.
func TestKeepAlive(t *testing.T) {
	b, _ := startServing(t)
	request, _ := http.NewRequest(http.MethodGet, fileURL(b, "52-54-00-77-00-01"), nil)
	c, err := net.Dial("tcp4", request.URL.Host)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	responses := bufio.NewReader(c)
	for n := 1; n <= 3; n++ {
		if err := request.Write(c); err != nil {
			t.Fatalf("request %d: %v", n, err)
		}
		response, err := http.ReadResponse(responses, request)
		if err != nil {
			t.Fatalf("response %d: %v", n, err)
		}
		if _, err := io.Copy(io.Discard, response.Body); err != nil {
			t.Fatalf("response %d: %v", n, err)
		}
		if response.Close {
			t.Fatalf("response %d ends the connection", n)
		}
	}
}

// A spyListener counts ReadFrom calls that receive an *os.File, which are the calls
// that use sendfile.
type spyListener struct {
	net.Listener
	files, bytes, most atomic.Int64 // most is the largest chunk
}

type spyConn struct {
	*net.TCPConn
	l *spyListener
}

func (l *spyListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &spyConn{c.(*net.TCPConn), l}, nil
}

func (c *spyConn) ReadFrom(r io.Reader) (int64, error) {
	if lr, ok := r.(*io.LimitedReader); ok {
		if _, ok := lr.R.(*os.File); ok {
			c.l.files.Add(1)
			c.l.bytes.Add(lr.N)
			c.l.most.Store(max(c.l.most.Load(), lr.N))
		}
	}
	return c.TCPConn.ReadFrom(r)
}

func TestFilesUseSendfile(t *testing.T) {
	p := newFakePlane()
	ref := p.addImage("node-1", kernel, "initrd")
	p.do(func() { p.policy.Networks = adminNetwork() })
	p.set(enrolledRecord(1, ref))
	b, err := Listen(loopbackConfig(t, p))
	if err != nil {
		t.Fatal(err)
	}
	spy := &spyListener{Listener: b.http}
	b.http = spy
	start(t, b)
	waitStaged(t, b, ref)
	if got := httpGet(t, fileURL(b, "52-54-00-77-00-01"), 200); got != kernel {
		t.Fatalf("%d bytes", len(got))
	}
	// The start of the file is written with the header; the rest uses sendfile.
	if spy.files.Load() == 0 || spy.bytes.Load() < int64(len(kernel)-4096) {
		t.Errorf("%d files, %d bytes of %d left by sendfile", spy.files.Load(), spy.bytes.Load(), len(kernel))
	}
}

// A deadlineListener passes on the connections that it accepts, and the write deadlines that they are given.
type deadlineListener struct {
	net.Listener
	conn     atomic.Pointer[net.TCPConn]
	deadline atomic.Pointer[time.Time]
}

type deadlineConn struct {
	*net.TCPConn
	l *deadlineListener
}

func (l *deadlineListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	l.conn.Store(c.(*net.TCPConn))
	return &deadlineConn{c.(*net.TCPConn), l}, nil
}

func (c *deadlineConn) SetWriteDeadline(at time.Time) error {
	if !at.IsZero() {
		c.l.deadline.Store(&at)
	}
	return c.TCPConn.SetWriteDeadline(at)
}

func TestDownloadEndsWhenStalledButNotWhenSlow(t *testing.T) {
	p := newFakePlane()
	ref := p.addImage("node-1", kernel, "initrd")
	p.do(func() { p.policy.Networks = adminNetwork() })
	p.set(enrolledRecord(1, ref))
	b, err := Listen(loopbackConfig(t, p))
	if err != nil {
		t.Fatal(err)
	}
	spy := &deadlineListener{Listener: b.http}
	b.http = spy
	start(t, b)
	waitStaged(t, b, ref)
	c, err := net.Dial("tcp4", strings.Split(fileURL(b, "52-54-00-77-00-01"), "/")[2])
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	request, _ := http.NewRequest(http.MethodGet, fileURL(b, "52-54-00-77-00-01"), nil)
	request.Write(c)
	response, err := http.ReadResponse(bufio.NewReader(c), request)
	if err != nil {
		t.Fatal(err)
	}
	if response.StatusCode != http.StatusOK {
		t.Fatal(response.Status)
	}
	if left := time.Until(*spy.deadline.Load()); left < 12*time.Hour {
		t.Errorf("a download that makes progress is cut off after %s", left)
	}
	raw, _ := spy.conn.Load().SyscallConn()
	var stall int
	raw.Control(func(fd uintptr) { stall, _ = unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT) })
	if stall != 180_000 {
		t.Errorf("a stalled download ends after %d ms, want 3 minutes", stall)
	}
}

// TestFilesAreSentInChunks checks that a large file is sent completely with sendfile,
// in chunks of at most fileChunk, and that a short source ends cleanly.
func TestFilesAreSentInChunks(t *testing.T) {
	const size = 2*fileChunk + 12345
	f, err := os.Create(filepath.Join(t.TempDir(), "image"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := f.Truncate(size); err != nil {
		t.Fatal(err)
	}
	if _, err := f.WriteAt([]byte("the end"), size-7); err != nil {
		t.Fatal(err)
	}
	inner, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	spy := &spyListener{Listener: inner}
	served := make(chan struct{})
	s := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer close(served)
		http.ServeContent(fairWriter{w}, r, "", time.Time{}, f)
		if n, err := io.CopyN(fairWriter{httptest.NewRecorder()}, f, 5); n != 0 || err != io.EOF {
			t.Errorf("past the end: %d bytes, %v", n, err)
		}
	})}
	go s.Serve(spy)
	defer s.Close()
	got := httpGet(t, "http://"+inner.Addr().String(), 200)
	<-served
	if len(got) != size || !strings.HasSuffix(got, "\x00the end") {
		t.Errorf("%d bytes of %d", len(got), size)
	}
	if spy.files.Load() != 3 || spy.bytes.Load() < size-4096 || spy.most.Load() > fileChunk {
		t.Errorf("%d pieces of at most %d bytes, %d of %d left by sendfile", spy.files.Load(), spy.most.Load(), spy.bytes.Load(), size)
	}
}

func TestConnectionsAreLimited(t *testing.T) {
	inner, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	l := limitConns(inner, 2, 2)
	s := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { w.Write([]byte("ok")) }), ConnState: l.onConnState}
	go s.Serve(l)
	defer s.Close()
	var held []net.Conn
	for range 2 {
		c, err := net.Dial("tcp4", inner.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		held = append(held, c)
	}
	testbed.WaitFor(t, "both slots are taken", func() bool { return len(l.slots) == 2 })
	third, err := net.Dial("tcp4", inner.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer third.Close()
	fmt.Fprintf(third, "GET / HTTP/1.0\r\n\r\n")
	held[0].Close() // frees a slot
	answer, err := io.ReadAll(third)
	if err != nil || !bytes.Contains(answer, []byte("ok")) {
		t.Errorf("%q, %v", answer, err)
	}
	held[1].Close()
	testbed.WaitFor(t, "all slots but the waiting one are free", func() bool { return len(l.slots) == 1 })
}

// TestPerSourceConnectionLimit checks that excess connections from one address are
// closed while other addresses are served.
func TestPerSourceConnectionLimit(t *testing.T) {
	inner, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	l := limitConns(inner, 4, 2)
	s := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { w.Write([]byte("ok")) }), ConnState: l.onConnState}
	go s.Serve(l)
	defer s.Close()
	ask := func(source string, say bool) (net.Conn, string) {
		c, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(source)}}).Dial("tcp4", inner.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		if !say {
			return c, ""
		}
		fmt.Fprintf(c, "GET / HTTP/1.0\r\n\r\n")
		answer, _ := io.ReadAll(c)
		return c, string(answer)
	}
	first, _ := ask("127.0.6.1", false)
	ask("127.0.6.1", false)
	for range 10 {
		if _, answer := ask("127.0.6.1", true); answer != "" {
			t.Errorf("a third connection received %q", answer)
		}
	}
	if _, answer := ask("127.0.6.2", true); !strings.HasSuffix(answer, "ok") {
		t.Errorf("another machine received %q", answer)
	}
	first.Close()
	testbed.WaitFor(t, "the closed connection is released", func() bool {
		l.mu.Lock()
		defer l.mu.Unlock()
		return l.sources[parseAddr("127.0.6.1")] == 1 && len(l.sources) == 1
	})
	if _, answer := ask("127.0.6.1", true); !strings.HasSuffix(answer, "ok") {
		t.Errorf("after a close, the next connection received %q", answer)
	}
}

func TestServiceTagOfABoard(t *testing.T) {
	for query, want := range map[string]string{
		"serial=S7&product=R1&board=B7&buildarch=i386":               "S7",
		"serial=Default%20string&product=R1&board=B7&buildarch=i386": "B7",
		"serial=Default%20string&product=R1&board=&buildarch=i386":   "Default string",
	} {
		if got := serviceTag(query); got != want {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
}
