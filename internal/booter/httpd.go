package booter

import (
	"bytes"
	"cmp"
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
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
)

const (
	maxHTTPConns   = 4096
	maxHTTPSource  = 64 // connections per source address
	httpHeaderTime = 10 * time.Second
	httpIdleTime   = 2 * time.Minute
	httpHeaderSize = 16 << 10
	httpGrace      = 2 * time.Second // how long responses in flight may continue at shutdown
	// A response ends once its client has accepted nothing for httpStallTime. One that makes progress may take
	// up to httpResponseTime, because boot loaders cannot resume a download and would fail at every attempt.
	httpStallTime    = 3 * time.Minute
	httpResponseTime = 24 * time.Hour
	// fileChunk is the number of bytes that a download sends before it yields to other downloads.
	// Smaller chunks cost more CPU; larger ones are less fair.
	fileChunk = 4 << 20
)

// serveHTTP serves scripts and image files until ctx is canceled.
func (b *Booter) serveHTTP(ctx context.Context) error {
	perSource := maxHTTPSource
	if b.cfg.Address.IsLoopback() { // all clients share one address
		perSource = maxHTTPConns
	}
	return b.runHTTPServer(ctx, limitConns(b.http, maxHTTPConns, perSource), http.HandlerFunc(b.handleHTTP))
}

// runHTTPServer serves h on l until ctx is canceled.
func (b *Booter) runHTTPServer(ctx context.Context, l *connLimit, h http.Handler) error {
	s := &http.Server{Handler: h, ReadHeaderTimeout: httpHeaderTime, IdleTimeout: httpIdleTime,
		MaxHeaderBytes: httpHeaderSize, DisableGeneralOptionsHandler: true,
		ConnContext: func(ctx context.Context, c net.Conn) context.Context { return context.WithValue(ctx, connKey{}, c) },
		ConnState: func(c net.Conn, state http.ConnState) {
			if state == http.StateNew {
				setStallTimeout(c, httpStallTime)
			}
			b.grub.onConnState(c, state)
			l.onConnState(c, state)
		},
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
		if !stop() { // the shutdown has begun, so wait for its end
			<-done
		}
	}()
	if err := s.Serve(l); !errors.Is(err, http.ErrServerClosed) && ctx.Err() == nil {
		return err
	}
	return nil
}

// handleHTTP serves GET and HEAD for /boot/MAC/…. It never redirects, because some
// firmware cannot follow redirects. Files are sent with sendfile, which works only as long as the
// response writer is wrapped in nothing but a fairWriter.
func (b *Booter) handleHTTP(w http.ResponseWriter, r *http.Request) {
	http.NewResponseController(w).SetWriteDeadline(time.Now().Add(httpResponseTime))
	b.grub.noteRequest(r)
	isRead := r.Method == http.MethodGet || r.Method == http.MethodHead
	if isRead && r.URL.Path == "/healthz" {
		writeText(w, r, []byte("ok\n"))
		return
	}
	src, _ := netip.ParseAddrPort(r.RemoteAddr)
	mac, file, namesMachine := boot.SplitHTTPPath(r.URL.Path)
	q := b.newFileRequest(boot.HTTP, mac, src)
	q.head = r.Method == http.MethodHead
	if !namesMachine {
		file = r.URL.Path
	}
	switch {
	case !isRead:
		q.reject(describePath(file), boot.Malformed, "its method is "+escapeText(r.Method)+", not GET or HEAD")
		w.Header().Set("Allow", "GET, HEAD")
		writeError(w, http.StatusMethodNotAllowed, "only GET and HEAD are served")
	case boot.IsOptionalFile(r.URL.Path) && !q.policy.IsLoader(file):
		// Shim and GRUB look for these files at every boot, so the request is not logged as a failure.
		writeError(w, http.StatusNotFound, "no such file")
	case boot.IsGRUBConfig(r.URL.Path):
		b.serveGRUBConfig(w, r, &q)
	case !namesMachine:
		q.reject(describePath(file), boot.NoSuchFile, "")
		writeError(w, http.StatusNotFound, "no such file; paths are /boot/MAC-WITH-HYPHENS/…")
	default:
		b.serveMachineFile(w, r, &q, file)
	}
}

// siteFor returns the addresses of the booter's services for use in a response to r. They use the
// local IP address on which r arrived, because the client can evidently reach that address.
func (b *Booter) siteFor(r *http.Request) boot.Site {
	if at, ok := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr); ok {
		return b.site.At(at.AddrPort().Addr().Unmap())
	}
	return b.site
}

// describePath returns a requested path for logs and traces. It drops what follows boot.OncePath,
// because that part is the secret nonce with which a machine fetches single-use data.
func describePath(path string) string {
	if before, _, found := strings.Cut(path, boot.OncePath); found {
		path = before + boot.OncePath + "..."
	}
	return escapeText(path)
}

// serveMachineFile serves a request for /boot/MAC/FILE. The argument file is the FILE part.
func (b *Booter) serveMachineFile(w http.ResponseWriter, r *http.Request, q *fileRequest, file string) {
	switch file {
	case "start.ipxe":
		b.serveStartScript(w, r, q)
	case "script.ipxe":
		arch, hasArch := buildArch(r.URL.RawQuery)
		q.vlan = boot.VLANOfInterface(r.URL.Query().Get("nic"))
		b.serveScript(w, r, q, scriptRequest{file, r.URL.Query().Get("uuid"), serviceTag(r.URL.RawQuery), arch, hasArch, boot.Render})
	case boot.GRUBScriptPath:
		b.serveScript(&grubErrorWriter{ResponseWriter: w}, r, q, grubScriptRequest(r))
	case autoexec: // iPXE first looks for this file next to its own binary
		d, _ := q.decide(boot.Autoexec)
		script := boot.AutoexecScript(d.VLAN)
		if authorize(w, q, autoexec, &d, int64(len(script))) {
			writeText(w, r, script)
			q.finish(outcomeDone, "", int64(len(script)))
		}
	case boot.SSHKeysPath:
		serveSSHKeys(w, r, q)
	case boot.LocalBootPath:
		serveLocalBoot(w, r, q)
	case boot.ModePath:
		serveMode(w, r, q)
	case boot.SetupPath:
		b.serveSetup(w, r, q)
	case boot.ErasurePath:
		b.serveErasure(w, r, q)
	case boot.NetworkingPath, boot.NetworkingPath + boot.HashSuffix:
		b.serveRendered(w, r, q, file, boot.Networking)
	case boot.NodeConfigPath, boot.NodeConfigPath + boot.HashSuffix:
		b.serveRendered(w, r, q, file, func(d boot.Decision, _ *api.BootRecord) ([]byte, error) { return boot.NodeConfig(d) })
	default:
		if nonce, ok := strings.CutPrefix(file, boot.OncePath); ok {
			b.serveRootPassword(w, r, q, nonce)
			return
		}
		if q.policy.IsLoader(file) {
			b.serveLoader(w, r, q, file)
			return
		}
		b.serveImageFile(w, r, q, file)
	}
}

// serveSSHKeys serves the boot policy's public keys to any machine with a boot record. A
// machine in rescue mode polls them, and must notice a removed key even after its rescue mode has
// expired. The polls are not traced, because they would push the boot's requests out of the trace.
func serveSSHKeys(w http.ResponseWriter, r *http.Request, q *fileRequest) {
	if q.machine == nil {
		writeError(w, http.StatusNotFound, q.mac.String()+" has no boot record")
		return
	}
	writeText(w, r, api.AuthorizedKeys(q.policy.SSHKeys))
}

// serveLoader serves a boot loader for UEFI HTTP boot. Firmware checks the content type
// before the file name (UEFI 2.10, §24.7.3), and requests the size first.
func (b *Booter) serveLoader(w http.ResponseWriter, r *http.Request, q *fileRequest, name string) {
	content, d := q.decideLoader(name)
	if !authorize(w, q, name, &d, int64(len(content))) {
		return
	}
	if r.Method == http.MethodGet {
		b.counters.add(countLoaders)
	}
	b.log.Debug("loader requested", "mac", q.mac.String(), "file", name, "method", r.Method)
	w.Header().Set("Content-Type", "application/octet-stream")
	if strings.HasSuffix(name, ".efi") {
		w.Header().Set("Content-Type", "application/efi")
	}
	w.Header().Set("Cache-Control", "no-store")
	file := bytes.NewReader(content)
	http.ServeContent(w, r, "", time.Time{}, file)
	succeeded := finishDownload(w, r, q, file, file.Size())
	if succeeded && r.Method == http.MethodGet && r.Header.Get("Range") == "" {
		q.served(&d) // count the download in the boot loop detector
	}
}

// serveStartScript serves iPXE's first-stage script, which goes on to request the boot script.
func (b *Booter) serveStartScript(w http.ResponseWriter, r *http.Request, q *fileRequest) {
	q.reached(boot.Start)
	d, _ := q.decide(boot.Start)
	if authorize(w, q, "start.ipxe", &d, 0) {
		b.counters.add(countStarts)
		if d.VLAN != 0 {
			w.Header().Set("Connection", "close") // the script lowers the MTU, which affects only new connections
		}
		writeText(w, r, boot.StartScript(b.siteFor(r), q.mac, d.VLAN))
		q.finish(outcomeDone, "", 0)
	}
}

// A scriptRequest is a loader's request for its boot script. It carries the UUID and
// the serial number (service tag) that the firmware reports, so the booter can identify a machine
// without booting an image on it.
type scriptRequest struct {
	file, uuid, serviceTag string
	arch                   uint16
	hasArch                bool
	render                 func(boot.Decision, *api.BootRecord, boot.Site, time.Time, boot.Extra) ([]byte, error)
}

// serveScript serves the machine's boot script.
func (b *Booter) serveScript(w http.ResponseWriter, r *http.Request, q *fileRequest, asked scriptRequest) {
	if asked.hasArch {
		q.setArch(asked.arch)
	}
	q.reached(boot.Script)
	d, rec := q.decide(boot.Script)
	// Pass the firmware's UUID and serial number on to the control plane, whose boot policy may admit
	// the machine because of them.
	if tag := asked.serviceTag; tag != "" || d.Reason == boot.AwaitingUUID {
		uuid, err := api.ParseUUID(asked.uuid)
		if err != nil {
			uuid = ""
		}
		if d.Serve || d.Reason == boot.Probing || d.Reason == boot.AwaitingUUID {
			q.setIdentity(rec, uuid, tag)
		}
	}
	if !authorize(w, q, asked.file, &d, 0) {
		return
	}
	script, err := asked.render(d, rec, b.siteFor(r), b.now(), b.bootSecrets(r, q.mac, &d, rec))
	if err != nil {
		q.finish(outcomeFailed, "", 0)
		b.counters.add(countRenderErrors)
		b.log.Error("cannot render boot script", "mac", q.mac.String(), "image", d.Image.Name, "error", err)
		writeError(w, http.StatusInternalServerError, "cannot render boot script: "+err.Error())
		return
	}
	if !q.head {
		b.counters.add(countScripts)
	}
	if q.fromMachine && !q.head {
		// In proxy mode the decision has no address, because the site's DHCP server assigns it.
		address := cmp.Or(d.Address.Addr(), q.src.Addr().Unmap())
		b.log.Info("boots", "mac", q.mac.String(), "mode", d.Mode.String(), "image", d.Image.Name,
			"digest", d.Image.Digest, "address", address.String(), "rule", string(d.Rule))
	}
	if r.Method == http.MethodGet {
		q.served(&d)
	}
	writeText(w, r, script)
	q.finish(outcomeDone, "", 0)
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
	between := func(name, next string) string {
		_, value, _ := strings.Cut(query, name)
		if i := strings.LastIndex(value, next); i >= 0 {
			value = value[:i]
		}
		if plain, err := url.PathUnescape(value); err == nil {
			return plain
		}
		return value
	}
	return chooseServiceTag(between("serial=", "&product="), between("&board=", "&buildarch="))
}

// chooseServiceTag returns the serial number by which the machine will register, given the two that
// its firmware reports for the whole system and for the mainboard. If both are only placeholders
// that the vendor left in, it returns the system's, so that the control plane does not keep waiting
// for a serial number.
func chooseServiceTag(system, board string) string {
	clean := func(s string) string { return strings.TrimSpace(display.ASCII([]byte(s), 64, '.')) }
	dmi := inventory.DMI{System: inventory.Nameplate{Serial: clean(system)}, Board: inventory.Nameplate{Serial: clean(board)}}
	if inventory.Identify(dmi).Serial == inventory.RealSerial(dmi.System.Serial) {
		return dmi.System.Serial
	}
	return dmi.Board.Serial
}

// serveRendered serves a configuration file that the function render generates for a SmartOS machine,
// or the file's hash if path ends in boot.HashSuffix. A machine in rescue mode gets neither.
func (b *Booter) serveRendered(w http.ResponseWriter, r *http.Request, q *fileRequest, path string,
	render func(boot.Decision, *api.BootRecord) ([]byte, error)) {
	d, rec := q.decide(boot.File)
	isOffered := d.BootsSmartOS() && d.Mode != boot.Rescue
	if d.Serve && !isOffered {
		d = d.Deny(boot.NotOffered)
	}
	if !authorize(w, q, path, &d, 0) {
		return
	}
	body, err := render(d, rec)
	if err != nil {
		q.finish(outcomeFailed, "", 0)
		b.counters.add(countRenderErrors)
		b.log.Error("cannot render boot file", "mac", q.mac.String(), "file", path, "error", err)
		writeError(w, http.StatusInternalServerError, err.Error())
		return
	}
	if strings.HasSuffix(path, boot.HashSuffix) {
		body = boot.FileHash(body)
	}
	writeText(w, r, body)
	q.finish(outcomeDone, "", 0)
}

// serveImageFile serves a file only if it belongs to the image that the machine boots, or to the
// cloud image that its setup writes to its disk.
func (b *Booter) serveImageFile(w http.ResponseWriter, r *http.Request, q *fileRequest, path string) {
	d, _ := q.decide(boot.File)
	f, ok := d.Find(path)
	if !ok && d.Mode == boot.Enroll {
		f, ok = boot.FindInstallFile(b.stage.lookup(b.install.cloudImageOf(q.mac.String()).Digest), path)
	}
	if d.Serve && !ok {
		d = d.Deny(boot.NotOffered)
	}
	// Traces and logs name the file by its role, such as kernel.
	asked := f.Role
	switch {
	case asked != "":
	case strings.HasPrefix(path, "file/"): // the rest of the path is a digest, which means nothing to an operator
		asked = "another file"
	default:
		asked = describePath(path)
	}
	if !authorize(w, q, asked, &d, f.Size) {
		return
	}
	blob, err := b.stage.open(f)
	if err != nil {
		const fault = "the booter's copy is missing, damaged or unreadable"
		q.finish(outcomeFailed, fault, 0)
		b.log.Error("cannot open staged file", "mac", q.mac.String(), "digest", f.Digest, "error", err)
		writeError(w, http.StatusInternalServerError, "cannot serve the "+asked+": "+fault)
		return
	}
	defer blob.Close()
	b.counters.add(countFiles)
	q.reached(boot.File)
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("ETag", `"`+strings.TrimPrefix(f.Digest, "sha256:")+`"`)
	http.ServeContent(fairWriter{w}, r, "", time.Time{}, blob)
	finishDownload(w, r, q, blob, f.Size)
}

// finishDownload records the outcome of http.ServeContent for a file of size bytes, and
// reports whether it succeeded.
func finishDownload(w http.ResponseWriter, r *http.Request, q *fileRequest, file io.Seeker, size int64) bool {
	// The file offset equals the bytes sent, to within one buffer.
	sent, err := file.Seek(0, io.SeekCurrent)
	ranges := r.Header.Get("Range")
	if ranges != "" && isErrorPage(w.Header()) {
		q.finish(outcomeClientError, "invalid range "+escapeText(ranges), 0)
		return false
	}
	isCut := false
	switch {
	case r.Method == http.MethodHead: // no body is due
	case err != nil:
		isCut = true
	case sent < size:
		// The file was not read to its end. That is a failure if the response promised the whole file. It is
		// normal for a range request, or for a response without a body such as 304 Not Modified, so those
		// count as cut off only if the client has disconnected.
		promisedWholeFile := ranges == "" && w.Header().Get("Content-Length") != ""
		isCut = promisedWholeFile || r.Context().Err() != nil
	}
	if isCut {
		q.finish(outcomeCut, "", sent)
		return false
	}
	q.finish(outcomeDone, "", sent)
	return true
}

// isErrorPage reports whether the headers show that http.ServeContent sent an error instead of the file.
func isErrorPage(h http.Header) bool {
	return h.Get("Accept-Ranges") == "" && strings.HasPrefix(h.Get("Content-Type"), "text/")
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
	for part.N > 0 {
		n, err := io.CopyN(w.ResponseWriter, part.R, min(part.N, fileChunk))
		sent += n
		part.N -= n
		runtime.Gosched()
		if errors.Is(err, io.EOF) { // io.ReaderFrom does not return EOF
			break
		}
		if err != nil {
			return sent, err
		}
	}
	return sent, nil
}

// authorize records the request and, if d denies it, responds with the reason and returns false.
// fileLabel names the file in the record. It must not be the URL, which may contain secrets.
func authorize(w http.ResponseWriter, q *fileRequest, fileLabel string, d *boot.Decision, size int64) bool {
	q.record(fileLabel, d, size)
	if !d.Serve {
		writeError(w, http.StatusNotFound, d.Why())
	}
	return d.Serve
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

func limitConns(l net.Listener, total, perSource int) *connLimit {
	return &connLimit{Listener: l, slots: make(chan struct{}, total), perSource: perSource, closed: make(chan struct{}), sources: map[netip.Addr]int{}}
}

// Accept waits for a free slot, and then for a connection whose source address is within its limit.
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

// adjustCount adds delta, which is 1 or -1, to the connection count of c's source address. It
// changes nothing and returns false if an increase would exceed the limit for that address.
func (l *connLimit) adjustCount(c net.Conn, delta int) bool {
	source, ok := sourceOf(c)
	l.mu.Lock()
	defer l.mu.Unlock()
	if delta > 0 && (!ok || l.sources[source] >= l.perSource) {
		return false
	}
	l.sources[source] += delta
	if l.sources[source] <= 0 {
		delete(l.sources, source)
	}
	return true
}

func (l *connLimit) Close() error {
	l.once.Do(func() { close(l.closed) })
	return l.Listener.Close()
}

// onConnState is the http.Server's ConnState hook. It frees the slot of a connection that has ended.
func (l *connLimit) onConnState(c net.Conn, s http.ConnState) {
	if s == http.StateClosed || s == http.StateHijacked {
		l.adjustCount(c, -1)
		<-l.slots
	}
}
