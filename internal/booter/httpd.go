package booter

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"runtime"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

const (
	maxHTTPConns   = 4096
	maxHTTPSource  = 64 // per source address
	httpHeaderTime = 10 * time.Second
	httpIdleTime   = 2 * time.Minute
	httpHeaderSize = 16 << 10
	httpGrace      = 2 * time.Second // for responses in flight at shutdown
	// The write timeout of a file is fileGrace plus one second per slowRate bytes.
	fileGrace = time.Minute
	slowRate  = 64 << 10
	// Smaller chunks cost more CPU; larger ones are less fair.
	fileChunk = 4 << 20
)

// serveHTTP serves scripts and image files until ctx is canceled.
func (b *Booter) serveHTTP(ctx context.Context) error {
	each := maxHTTPSource
	if b.cfg.Address.IsLoopback() { // all clients share one address
		each = maxHTTPConns
	}
	return b.runHTTPServer(ctx, limitConns(b.http, maxHTTPConns, each), http.HandlerFunc(b.handleHTTP))
}

// runHTTPServer serves h on l until ctx is canceled.
func (b *Booter) runHTTPServer(ctx context.Context, l *connLimit, h http.Handler) error {
	s := &http.Server{Handler: h, ReadHeaderTimeout: httpHeaderTime, IdleTimeout: httpIdleTime,
		MaxHeaderBytes: httpHeaderSize, DisableGeneralOptionsHandler: true, ConnState: l.onConnState,
		ErrorLog: slog.NewLogLogger(b.log.Handler(), slog.LevelDebug)}
	done := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(done)
		grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), httpGrace)
		defer cancel()
		if s.Shutdown(grace) != nil {
			s.Close()
		}
	})
	defer func() {
		if !stop() {
			<-done
		}
	}()
	if err := s.Serve(l); !errors.Is(err, http.ErrServerClosed) && ctx.Err() == nil {
		return err
	}
	return nil
}

// handleHTTP serves GET and HEAD for /boot/MAC/…. Paths are not cleaned, because some
// firmware cannot follow redirects. The response writer is passed on unwrapped, or in a
// fairWriter, so that files are sent with sendfile.
func (b *Booter) handleHTTP(w http.ResponseWriter, r *http.Request) {
	http.NewResponseController(w).SetWriteDeadline(time.Now().Add(fileGrace))
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		w.Header().Set("Allow", "GET, HEAD")
		writeError(w, http.StatusMethodNotAllowed, "only GET and HEAD are served")
		return
	}
	if r.URL.Path == "/healthz" {
		writeText(w, r, []byte("ok\n"))
		return
	}
	rest, ok := strings.CutPrefix(r.URL.Path, "/boot/")
	dir, file, ok2 := strings.Cut(rest, "/")
	m, err := dhcp.ParseMAC(dir)
	if !ok || !ok2 || err != nil {
		writeError(w, http.StatusNotFound, "no such file; paths are /boot/MAC-WITH-HYPHENS/…")
		return
	}
	switch file {
	case "start.ipxe":
		b.serveStartScript(w, r, m)
	case "script.ipxe":
		b.serveScript(w, r, m)
	case autoexec: // iPXE first looks for this file next to its own binary
		d, _ := b.decide(boot.Request{Via: boot.HTTP, MAC: m, Want: boot.Autoexec})
		if trace, ok := b.authorize(w, r, autoexec, &d, 0); ok {
			writeText(w, r, nil)
			b.traces.recordResult(trace, "done", 0, b.now())
		}
	case boot.SSHKeysPath:
		b.serveSSHKeys(w, r, m)
	case boot.NetworkingPath, boot.NetworkingPath + boot.HashSuffix:
		b.serveRendered(w, r, m, file, boot.Networking)
	case boot.NodeConfigPath, boot.NodeConfigPath + boot.HashSuffix:
		b.serveRendered(w, r, m, file, func(d boot.Decision, _ *api.BootRecord) ([]byte, error) { return boot.NodeConfig(d) })
	default:
		if nonce, ok := strings.CutPrefix(file, boot.OncePath); ok {
			b.serveRootPassword(w, r, m, nonce)
			return
		}
		if boot.IsLoader(file) {
			b.serveLoader(w, r, m, file)
			return
		}
		b.serveImageFile(w, r, m, file)
	}
}

// serveSSHKeys serves the boot policy's public keys to any machine with a boot record. A
// machine in rescue mode polls them, and must see a revocation even after the mode has
// expired. The requests are not traced, because they would displace those of the boot.
func (b *Booter) serveSSHKeys(w http.ResponseWriter, r *http.Request, m dhcp.MAC) {
	machine, policy := b.dir.machineAndPolicy(m)
	if machine == nil {
		writeError(w, http.StatusNotFound, m.String()+" has no boot record")
		return
	}
	writeText(w, r, api.AuthorizedKeys(policy.SSHKeys))
}

// serveLoader serves a boot loader for UEFI HTTP boot. Firmware checks the content type
// before the file name (UEFI 2.10, §24.7.3), and requests the size first.
func (b *Booter) serveLoader(w http.ResponseWriter, r *http.Request, m dhcp.MAC, name string) {
	content, d := b.resolveLoader(boot.HTTP, m, name)
	trace, ok := b.authorize(w, r, name, &d, int64(len(content)))
	if !ok {
		return
	}
	if r.Method == http.MethodGet {
		b.counters.add(countLoaders)
	}
	b.log.Debug("loader requested", "mac", m.String(), "file", name, "method", r.Method)
	w.Header().Set("Content-Type", "application/octet-stream")
	if strings.HasSuffix(name, ".efi") {
		w.Header().Set("Content-Type", "application/efi")
	}
	w.Header().Set("Cache-Control", "no-store")
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(content))
	b.traces.recordResult(trace, "done", int64(len(content)), b.now())
	if r.Method == http.MethodGet && r.Header.Get("Range") == "" {
		b.recordStage(&d, 0, b.now())
	}
}

func (b *Booter) serveStartScript(w http.ResponseWriter, r *http.Request, m dhcp.MAC) {
	b.watch.Fetched(m, boot.Start)
	d, _ := b.decide(boot.Request{Via: boot.HTTP, MAC: m, Want: boot.Start})
	if trace, ok := b.authorize(w, r, "start.ipxe", &d, 0); ok {
		b.counters.add(countStarts)
		writeText(w, r, boot.StartScript(b.site, m))
		b.traces.recordResult(trace, "done", 0, b.now())
	}
}

// serveScript serves the machine's boot script. The query string carries the UUID and
// serial number that the firmware reports, which is all that a service tag probe needs.
func (b *Booter) serveScript(w http.ResponseWriter, r *http.Request, m dhcp.MAC) {
	if arch, ok := buildArch(r.URL.RawQuery); ok {
		b.sightings.recordBuildArch(m, b.dir.lookup(m) != nil, arch, b.now())
	}
	b.watch.Fetched(m, boot.Script)
	d, rec := b.decide(boot.Request{Via: boot.HTTP, MAC: m, Want: boot.Script})
	if tag := serviceTag(r.URL.RawQuery); tag != "" || d.Reason == boot.AwaitingUUID {
		uuid, err := api.ParseUUID(r.URL.Query().Get("uuid"))
		if err != nil {
			uuid = ""
		}
		if d.Serve || d.Reason == boot.Probing || d.Reason == boot.AwaitingUUID {
			b.sightings.recordIdentity(m, rec, uuid, tag, b.now())
		}
	}
	trace, ok := b.authorize(w, r, "script.ipxe", &d, 0)
	if !ok {
		return
	}
	s, err := boot.Render(d, rec, b.site, b.now(), b.bootSecrets(r, m, &d, rec))
	if err != nil {
		b.traces.recordResult(trace, "failed", 0, b.now())
		b.counters.add(countRenderErrors)
		b.log.Error("cannot render boot script", "mac", m.String(), "image", d.Image.Name, "error", err)
		writeError(w, http.StatusInternalServerError, "cannot render boot script: "+err.Error())
		return
	}
	b.counters.add(countScripts)
	address := d.Address.Addr()
	if !address.IsValid() { // assigned by the site's DHCP server
		src, _ := netip.ParseAddrPort(r.RemoteAddr)
		address = src.Addr().Unmap()
	}
	b.log.Info("boots", "mac", m.String(), "mode", d.Mode.String(), "image", d.Image.Name, "digest", d.Image.Digest, "address", address.String(), "rule", string(d.Rule))
	if r.Method == http.MethodGet {
		b.recordStage(&d, 0, b.now())
	}
	writeText(w, r, s)
	b.traces.recordResult(trace, "done", 0, b.now())
}

// buildArch returns iPXE's build architecture, the last query parameter that the
// first-stage script sends.
func buildArch(query string) (uint16, bool) {
	i := strings.LastIndex(query, "&buildarch=")
	if i < 0 {
		return 0, false
	}
	return boot.ArchOfBuild(query[i+len("&buildarch="):])
}

// serviceTag returns the serial number that the first-stage script sends. It is
// delimited by the neighboring parameter names, because iPXE does not escape ampersands
// in values.
func serviceTag(query string) string {
	_, value, _ := strings.Cut(query, "serial=")
	if i := strings.LastIndex(value, "&product="); i >= 0 {
		value = value[:i]
	}
	if plain, err := url.PathUnescape(value); err == nil {
		value = plain
	}
	return strings.TrimSpace(sanitizeBytes([]byte(value), 64))
}

// serveRendered serves a file that is generated for this machine's normal boot, or the
// file's hash.
func (b *Booter) serveRendered(w http.ResponseWriter, r *http.Request, m dhcp.MAC, path string, render func(boot.Decision, *api.BootRecord) ([]byte, error)) {
	d, rec := b.decide(boot.Request{Via: boot.HTTP, MAC: m, Want: boot.File})
	if d.Serve && (d.Mode == boot.Rescue || d.Image == nil || d.Image.Kind != api.SmartOSImage) {
		d = d.Deny(boot.NotOffered)
	}
	trace, ok := b.authorize(w, r, path, &d, 0)
	if !ok {
		return
	}
	body, err := render(d, rec)
	if err != nil {
		b.traces.recordResult(trace, "failed", 0, b.now())
		b.counters.add(countRenderErrors)
		b.log.Error("cannot render boot file", "mac", m.String(), "file", path, "error", err)
		writeError(w, http.StatusInternalServerError, err.Error())
		return
	}
	if strings.HasSuffix(path, boot.HashSuffix) {
		body = boot.FileHash(body)
	}
	writeText(w, r, body)
	b.traces.recordResult(trace, "done", 0, b.now())
}

// serveImageFile serves a file only if it belongs to the image that the machine boots.
func (b *Booter) serveImageFile(w http.ResponseWriter, r *http.Request, m dhcp.MAC, path string) {
	d, _ := b.decide(boot.Request{Via: boot.HTTP, MAC: m, Want: boot.File})
	f, ok := d.Find(path)
	if d.Serve && !ok {
		d = d.Deny(boot.NotOffered)
	}
	asked := f.Role
	if asked == "" {
		asked = "another file" // the requested name is untrusted
	}
	trace, ok := b.authorize(w, r, asked, &d, f.Size)
	if !ok {
		return
	}
	c, err := b.stage.blobs.Open(f.Digest)
	if err != nil {
		b.traces.recordResult(trace, "failed", 0, b.now())
		b.log.Error("cannot open staged file", "mac", m.String(), "digest", f.Digest, "error", err)
		writeError(w, http.StatusInternalServerError, "cannot open the file")
		return
	}
	defer c.Close()
	b.counters.add(countFiles)
	b.watch.Fetched(m, boot.File)
	http.NewResponseController(w).SetWriteDeadline(time.Now().Add(fileGrace + time.Duration(f.Size/slowRate)*time.Second))
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("ETag", `"`+strings.TrimPrefix(f.Digest, "sha256:")+`"`)
	http.ServeContent(fairWriter{w}, r, "", time.Time{}, c)
	// The file offset equals the bytes sent, to within one buffer.
	at, err := c.Seek(0, io.SeekCurrent)
	outcome := "done"
	if r.Method != http.MethodHead && (err != nil || r.Context().Err() != nil || r.Header.Get("Range") == "" && at < f.Size) {
		outcome = "cut"
	}
	b.traces.recordResult(trace, outcome, at, b.now())
}

// fairWriter is a response writer that yields after each chunk of a file. sendfile
// continues as long as the socket has space, so without yielding, fast clients starve
// the other downloads.
type fairWriter struct{ http.ResponseWriter }

// ReadFrom passes on each chunk as an io.LimitedReader directly around the file, which
// lets net/http use sendfile.
func (w fairWriter) ReadFrom(src io.Reader) (sent int64, err error) {
	part, ok := src.(*io.LimitedReader)
	if !ok {
		return io.Copy(w.ResponseWriter, src)
	}
	for part.N > 0 && err == nil {
		var n int64
		n, err = io.CopyN(w.ResponseWriter, part.R, min(part.N, fileChunk))
		sent += n
		part.N -= n
		runtime.Gosched()
	}
	if errors.Is(err, io.EOF) { // io.ReaderFrom does not return EOF
		err = nil
	}
	return sent, err
}

// authorize traces the request and, if d denies it, responds with the reason. The trace
// records the file's purpose instead of the URL, because paths and queries may contain
// secrets.
func (b *Booter) authorize(w http.ResponseWriter, r *http.Request, asked string, d *boot.Decision, size int64) (trace traceHandle, ok bool) {
	src, _ := netip.ParseAddrPort(r.RemoteAddr)
	trace = b.traces.recordRequest(boot.HTTP, asked, d, src, size, b.now())
	if d.Serve {
		return trace, true
	}
	b.denials.record(boot.HTTP, d, b.now())
	writeError(w, http.StatusNotFound, d.Why())
	return trace, false
}

func writeText(w http.ResponseWriter, r *http.Request, body []byte) {
	h := w.Header()
	h.Set("Content-Type", "text/plain; charset=utf-8")
	h.Set("Content-Length", fmt.Sprint(len(body)))
	h.Set("Cache-Control", "no-store")
	if r.Method != http.MethodHead {
		w.Write(body)
	}
}

func writeError(w http.ResponseWriter, status int, reason string) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(status)
	fmt.Fprintln(w, reason)
}

// A connLimit limits concurrent connections in total and per source address.
// Connections over the per-address limit are closed immediately, so that one client
// cannot lock out the others. It does not wrap connections, which would disable
// sendfile; the server's ConnState hook reports closes instead.
type connLimit struct {
	net.Listener
	slots     chan struct{}
	perSource int
	closed    chan struct{}
	once      sync.Once

	mu      sync.Mutex
	sources map[netip.Addr]int
}

func limitConns(l net.Listener, n, each int) *connLimit {
	return &connLimit{Listener: l, slots: make(chan struct{}, n), perSource: each, closed: make(chan struct{}), sources: map[netip.Addr]int{}}
}

func (l *connLimit) Accept() (net.Conn, error) {
	select {
	case l.slots <- struct{}{}:
	case <-l.closed:
		return nil, net.ErrClosed
	}
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			<-l.slots
			return nil, err
		}
		if l.adjustCount(c, 1) {
			return c, nil
		}
		c.Close()
	}
}

// adjustCount adds by to the connection count of c's source address. It returns false
// if the address is at its limit.
func (l *connLimit) adjustCount(c net.Conn, by int) bool {
	source, ok := sourceOf(c)
	l.mu.Lock()
	defer l.mu.Unlock()
	if by > 0 && (!ok || l.sources[source] >= l.perSource) {
		return false
	}
	if l.sources[source] += by; l.sources[source] <= 0 {
		delete(l.sources, source)
	}
	return true
}

func (l *connLimit) Close() error {
	l.once.Do(func() { close(l.closed) })
	return l.Listener.Close()
}

// onConnState is the http.Server's ConnState hook.
func (l *connLimit) onConnState(c net.Conn, s http.ConnState) {
	if s == http.StateClosed || s == http.StateHijacked {
		l.adjustCount(c, -1)
		<-l.slots
	}
}
