package explain

import (
	"bytes"
	"fmt"
	"net/netip"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/capture"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/proto/tftp"
)

// Capture analysis of file transfers: TFTP and HTTP.

// optionalFile is appended to the description of a request for a file that may normally be missing.
const optionalFile = " (optional)"

// tftpRequest records a TFTP request, and begins to track its transfer.
func (w *captureReader) tftpRequest(f *capture.Frame) {
	r, err := tftp.ParseRequest(f.Payload)
	if err != nil {
		w.addFault(f, "TFTP", fmt.Sprintf("%v (%v to %v)", err, f.Src, f.Dst))
		return
	}
	mac := w.macAt(f.Src, f.SrcMAC)
	a := w.currentAttempt(mac, f.At)
	l := Line{Frame: f.Number, At: f.At, Via: "TFTP", VLANs: f.VLANs, payload: f.Payload}
	l.Text = fmt.Sprintf("reads %s from %s", printable([]byte(r.Name), 128), f.Dst.Addr())
	if r.Write {
		l.Text = fmt.Sprintf("tries to write %s to %s", printable([]byte(r.Name), 128), f.Dst.Addr())
	}
	if boot.IsOptionalFile(r.Name) {
		l.Text += optionalFile
	} else if m, file, ok := boot.SplitTFTPName(r.Name); ok {
		l.Verdict = w.decideTFTP(m, file)
	}
	if old := w.transfers[f.Src]; old != nil {
		old.finish()
	}
	w.transfers[f.Src] = &transfer{attempt: a, line: a.addLine(l), server: f.Dst.Addr()}
}

// decideTFTP returns how a booter would now answer a request for a file in the TFTP directory of the
// given MAC address.
func (w *captureReader) decideTFTP(m dhcp.MAC, file string) *api.BootVerdict {
	site := w.sites(m.String())
	switch {
	case file == "autoexec.ipxe":
		return w.decideFile(m.String(), boot.TFTP, boot.Autoexec)
	case boot.NewPolicy(&site.Policy).IsLoader(file):
		return w.decideFile(m.String(), boot.TFTP, boot.Loader)
	}
	d := boot.Reject(m, boot.NewMachine(site.Record), boot.NoSuchFile, "")
	return new(d.Verdict())
}

// tftpData adds a UDP packet to its TFTP transfer, and reports whether the packet belongs to any.
func (w *captureReader) tftpData(f *capture.Frame) bool {
	// The packet may go in either direction.
	client, server := f.Dst, f.Src
	t := w.transfers[client]
	if t == nil || t.server != server.Addr() {
		client, server = f.Src, f.Dst
		t = w.transfers[client]
		if t == nil || t.server != server.Addr() {
			return false
		}
	}
	const headerSize = 4 // a 16-bit opcode, and a 16-bit block number or error code
	if len(f.Payload) < headerSize {
		w.addFault(f, "TFTP", "transfer packet is too short")
		return true
	}
	switch opcode := f.Payload[1]; opcode {
	case tftp.OpData:
		t.blocks++
		t.bytes += len(f.Payload) - headerSize
	case tftp.OpError:
		l := Line{Frame: f.Number, At: f.At, Via: "TFTP", VLANs: f.VLANs, payload: f.Payload}
		text, _, _ := bytes.Cut(f.Payload[headerSize:], []byte{0})
		l.Text = fmt.Sprintf("error %d: %s", f.Payload[3], printable(text, 100))
		if client == f.Dst {
			l.Server = t.server.String()
		}
		t.finish()
		t.attempt.To = f.At
		t.attempt.addLine(l)
	}
	return true
}

// finish appends the transferred size to the line of output that describes the TFTP request. Later calls
// do nothing.
func (t *transfer) finish() {
	if t.ended {
		return
	}
	t.ended = true
	if t.blocks > 0 {
		t.attempt.Lines[t.line].Text += fmt.Sprintf(": %d blocks, %d bytes", t.blocks, t.bytes)
	}
}

// readHTTP records an HTTP request line or status line. It reports whether the frame
// had one.
func (w *captureReader) readHTTP(f *capture.Frame) bool {
	line, _, ok := bytes.Cut(f.Payload[:min(len(f.Payload), 2048)], []byte("\r\n"))
	if !ok {
		return false
	}
	words := strings.Fields(printable(line, 1024))
	l := Line{Frame: f.Number, At: f.At, Via: "HTTP", VLANs: f.VLANs, payload: f.Payload}
	hasRequestForm := len(words) == 3 && strings.HasPrefix(words[2], "HTTP/1.")
	switch {
	case len(words) >= 2 && strings.HasPrefix(words[0], "HTTP/1."):
		// This is a status line. Record it only if it goes to a client that is known to be booting.
		mac := w.owners[f.Dst.Addr()]
		if mac == "" || w.current[mac] == nil {
			return false
		}
		l.Server, l.Text = f.Src.Addr().String(), strings.Join(words[1:], " ")
		w.currentAttempt(mac, f.At).addLine(l)
		return true
	case hasRequestForm && (words[0] == "GET" || words[0] == "HEAD"):
		mac := w.macAt(f.Src, f.SrcMAC)
		path, _, _ := strings.Cut(words[1], "?") // the query may contain sensitive data
		l.Text = fmt.Sprintf("%s %s from %s", words[0], path, hostOf(f.Dst))
		if boot.IsOptionalFile(path) {
			l.Text += optionalFile
		} else if m, stage, ok := parseBootPath(path); ok {
			mac = m
			l.Verdict = w.decideFile(m, boot.HTTP, stage)
		}
		w.owners[f.Src.Addr()] = mac
		w.currentAttempt(mac, f.At).addLine(l)
		return true
	}
	return false
}

// parseBootPath extracts the MAC address and stage from a booter URL path.
func parseBootPath(path string) (mac string, stage boot.Stage, ok bool) {
	m, file, ok := boot.SplitHTTPPath(path)
	if !ok {
		return "", 0, false
	}
	switch file {
	case "start.ipxe":
		return m.String(), boot.Start, true
	case "script.ipxe", boot.GRUBScriptPath:
		return m.String(), boot.Script, true
	}
	return m.String(), boot.File, true
}

// hostOf formats a server address, omitting port 80.
func hostOf(dst netip.AddrPort) string {
	if dst.Port() == 80 {
		return dst.Addr().String()
	}
	return dst.String()
}
