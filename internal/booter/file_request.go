package booter

import (
	"net/netip"
	"strconv"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

// Outcomes of a transfer, as named in api.BootStep.
const (
	outcomeDone        = "done"
	outcomeCut         = "cut"     // an HTTP download ended early
	outcomeSizeProbe   = "aborted" // the client only asked for the file's size
	outcomeClientError = "client_error"
	outcomeLost        = "lost"    // a TFTP client stopped answering, or the socket failed
	outcomeFailed      = "failed"  // the booter could not produce the content
	outcomeRefused     = "refused" // the client may not have the secret that it asked for
)

// A fileRequest is one TFTP or HTTP request. Any host can put a machine's MAC address in a path.
// Handlers therefore change what the booter knows about a machine only through the methods of this
// type, which make no change unless the request comes from the machine's address.
type fileRequest struct {
	b           *Booter
	via         boot.Via
	src         netip.AddrPort
	mac         dhcp.MAC      // zero if the request belongs to no machine
	machine     *boot.Machine // nil without a boot record
	policy      *boot.Policy
	fromMachine bool // src is the machine's address
	head        bool // this is an HTTP HEAD request

	arch    uint16 // the client's architecture, if this request reports it (hasArch)
	hasArch bool
	vlan    int    // the client's VLAN tag, if this request reports it
	asked   string // the file's name or purpose, set by record
	trace   traceHandle
}

// newFileRequest returns a request for the files of the machine with the MAC address m. If m is
// zero, the request belongs to the machine that has the source IP address, if any.
func (b *Booter) newFileRequest(via boot.Via, m dhcp.MAC, src netip.AddrPort) fileRequest {
	from := src.Addr().Unmap()
	if m == (dhcp.MAC{}) {
		m = b.dir.holderOf(from)
	}
	q := fileRequest{b: b, via: via, src: src, mac: m}
	q.machine, q.policy = b.dir.machineAndPolicy(m)
	if m != (dhcp.MAC{}) {
		q.fromMachine = b.sharedAddress || from.IsValid() && from == b.dir.addressOf(m, q.machine)
	}
	return q
}

// decide determines whether to serve the machine the given stage of its boot, and what to serve.
func (q *fileRequest) decide(want boot.Stage) (boot.Decision, *api.BootRecord) {
	r := boot.Request{Via: q.via, MAC: q.mac, Want: want, VLAN: q.vlan}
	r.Arch, r.HasArch, r.Quirks = q.b.sightings.firmwareOf(q.mac)
	if q.hasArch {
		r.Arch, r.HasArch = q.arch, true
	}
	env := q.b.env
	env.Now = q.b.now()
	return q.b.decideFor(r, q.machine, q.policy, env)
}

// decideLoader decides a request for a loader file. The content is empty if the loader is
// missing.
func (q *fileRequest) decideLoader(file string) ([]byte, boot.Decision) {
	q.endPreviousBoot()
	d, _ := q.decide(boot.Loader)
	d.Loader = file
	content := q.b.loaders.get(file)
	if len(content) == 0 && d.Serve {
		d = d.Deny(boot.LoaderMissing)
	}
	return content, d
}

// record adds the request to the machine's boot trace and, if d denies it, logs the reason. fileLabel is
// the file's name or purpose, and size is the file's length in bytes, or 0 if unknown. If the file is
// served, the caller must call finish afterwards.
func (q *fileRequest) record(fileLabel string, d *boot.Decision, size int64) {
	b, now := q.b, q.b.now()
	q.asked = fileLabel
	switch {
	case q.fromMachine:
		q.trace = b.traces.recordRequest(q.via, fileLabel, d, q.src, size, now)
	case q.mac != dhcp.MAC{}:
		b.counters.add(countOtherAddress)
		b.traces.recordOther(q.via, fileLabel, d, q.src, now)
	}
	switch {
	case d.Serve:
	case q.fromMachine && !d.Reason.IsInvalid():
		b.denials.record(q.via, d, now)
	default:
		// Invalid requests and those from other hosts go to a log with its own rate limit, so that
		// they cannot crowd out the denials of real machines.
		b.faults.recordFrom(q.via, d, q.src.Addr(), fileLabel, q.fromMachine, now)
	}
}

// reject records a request that is malformed or names no file.
func (q *fileRequest) reject(asked string, r boot.Reason, detail string) {
	d := boot.Reject(q.mac, q.machine, r, detail)
	q.record(asked, &d, 0)
}

// finish records the outcome of a transfer. It also logs the transfer if the client did not
// complete it.
func (q *fileRequest) finish(outcome, detail string, sent int64) {
	if q.head && outcome == outcomeDone {
		outcome, sent = outcomeSizeProbe, 0
	}
	if q.fromMachine {
		q.b.traces.recordResult(q.trace, outcome, detail, sent, q.b.now())
	}
	if outcome == outcomeCut || outcome == outcomeLost || outcome == outcomeClientError {
		q.b.faults.recordTransfer(q, outcome, detail, sent)
	}
}

// reached tells the boot loop detector that the machine has requested a stage.
func (q *fileRequest) reached(s boot.Stage) {
	if q.fromMachine {
		q.b.watch.Fetched(q.mac, s)
	}
}

// served tells the boot loop detector that the machine has downloaded a stage.
func (q *fileRequest) served(d *boot.Decision) {
	if q.fromMachine {
		q.b.recordStage(d, 0, q.b.now())
	}
}

// setArch sets the architecture that the client's iPXE was built for.
func (q *fileRequest) setArch(arch uint16) {
	q.arch, q.hasArch = arch, true
	if q.fromMachine {
		q.b.sightings.recordBuildArch(q.mac, q.machine != nil, arch, q.b.now())
	}
}

// setIdentity queues the machine's UUID and service tag (serial number) for the control plane, whose
// boot policy may admit the machine because of them.
func (q *fileRequest) setIdentity(rec *api.BootRecord, uuid, serviceTag string) {
	if q.fromMachine {
		q.b.sightings.recordIdentity(q.mac, rec, uuid, serviceTag, q.b.now())
	}
}

// escapeText shortens untrusted text and escapes all but printable ASCII, so that a stray
// byte in a file name can be seen.
func escapeText(s string) string {
	const limit = 120
	quoted := strconv.QuoteToASCII(s[:min(len(s), limit+1)])
	s = quoted[1 : len(quoted)-1]
	if len(s) > limit {
		return s[:limit] + "..."
	}
	return s
}
