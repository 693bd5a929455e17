package booter

import (
	"fmt"
	"net/http"
	"strings"

	"muster.internal/internal/domain/boot"
)

// decideGRUBConfig returns GRUB's first-stage script, and a decision to serve it. Every client gets
// this script, because it holds no secret, and GRUB would otherwise wait at its prompt forever. A
// machine that may not boot is refused later, when this script requests the boot script.
func (q *fileRequest) decideGRUBConfig(s boot.Site) ([]byte, boot.Decision) {
	q.reached(boot.Start) // tell the boot loop detector that the machine has begun a boot
	// Make the usual boot decision for its other fields, and override a refusal.
	d, _ := q.decide(boot.Start)
	d.Serve, d.Reason = true, boot.Served
	return boot.GRUBConfig(s, q.b.cfg.Proxy), d
}

func (b *Booter) serveGRUBConfig(w http.ResponseWriter, r *http.Request, q *fileRequest) {
	content, d := q.decideGRUBConfig(b.siteFor(r))
	q.record(boot.GRUBConfigName, &d, int64(len(content)))
	writeText(w, r, content)
	q.finish(outcomeDone, "", int64(len(content)))
}

// A grubErrorWriter turns the text of an error response into a GRUB script that prints the
// text, because GRUB runs a response's body whatever its status is.
type grubErrorWriter struct {
	http.ResponseWriter
	failed bool
}

func (w *grubErrorWriter) WriteHeader(status int) {
	w.failed = status != http.StatusOK
	w.ResponseWriter.WriteHeader(status)
}

func (w *grubErrorWriter) Write(b []byte) (int, error) {
	if !w.failed {
		return w.ResponseWriter.Write(b)
	}
	_, err := fmt.Fprintln(w.ResponseWriter, boot.GRUBRefusal(strings.TrimSpace(string(b))))
	return len(b), err
}

// grubScriptRequest parses GRUB's request for its boot script.
func grubScriptRequest(r *http.Request) scriptRequest {
	query := boot.ParseGRUBQuery(r.URL.RawQuery)
	arch, hasArch := boot.ArchOfBuild(query.CPU)
	tag := chooseServiceTag(query.Serial, query.BoardSerial)
	return scriptRequest{boot.GRUBScriptPath, query.UUID, tag, arch, hasArch, query.Render}
}
