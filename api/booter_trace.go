package api

import "time"

// Limits on boot traces.
const (
	// TraceSteps is the number of DHCP, TFTP and HTTP exchanges retained per machine.
	TraceSteps = 16
	// TracePacket is the number of bytes retained per DHCP message. Firmware messages
	// are shorter, because RFC 2131 section 2 guarantees only 576 bytes.
	TracePacket = 640
	// TraceOthers is the number of entries retained in BootTrace.Others: requests for a machine's
	// files that did not come from the machine's address.
	TraceOthers = 4
	// TraceBatch is the maximum number of machines whose traces a booter sends in one report.
	TraceBatch = 128
)

// A BootTrace holds one booter's most recent exchanges with one machine, oldest first.
// It contains no secrets: it omits the contents of scripts and files, and records only
// the purpose of HTTP requests.
type BootTrace struct {
	Booter string     `json:"booter,omitempty"`
	MAC    string     `json:"mac"`
	At     time.Time  `json:"at"` // time of the last exchange
	Steps  []BootStep `json:"steps"`
	// Others holds the latest TFTP and HTTP requests for this machine's files that came from an
	// address other than the machine's. Another client may have sent them, so they say nothing
	// about the machine's boot.
	Others []BootStep `json:"others,omitempty"`
}

// A BootStep is one request from a machine and the booter's answer, or Count consecutive such
// exchanges that differ only in time.
type BootStep struct {
	First time.Time `json:"first"`
	At    time.Time `json:"at"` // time of the last repetition
	Count int       `json:"count"`

	Via       string `json:"via"`    // DHCP, TFTP or HTTP
	Request   string `json:"asked"`  // DHCP message type, file name, or purpose of the HTTP request
	Source    string `json:"source"` // client address and port
	Interface string `json:"interface,omitempty"`
	Packet    []byte `json:"packet,omitempty"` // DHCP request, up to TracePacket bytes
	Reply     []byte `json:"answer,omitempty"` // DHCP reply, up to TracePacket bytes
	To        string `json:"to,omitempty"`     // destination of the DHCP reply

	BootVerdict

	// Outcome is the result of a transfer: done, cut (the client disconnected), aborted
	// (the client only asked for the size), client_error (see Detail), lost (the client
	// timed out) or failed (a booter error). It is empty for DHCP and for transfers in progress.
	Outcome string `json:"outcome,omitempty"`
	Sent    int64  `json:"sent,omitempty"` // bytes
	Size    int64  `json:"size,omitempty"` // file size in bytes
	Millis  int64  `json:"milliseconds,omitempty"`
}

// A BootVerdict is a booter's decision on whether and how to boot a machine, in the form in which it
// is stored and displayed.
type BootVerdict struct {
	Serve        bool      `json:"serve"`
	Reason       string    `json:"reason"` // "served", or the name of the reason for not serving
	Rule         string    `json:"rule,omitempty"`
	Quirk        string    `json:"quirk,omitempty"`         // the firmware quirks that applied, separated by commas
	QuirkEffects string    `json:"quirk_effects,omitempty"` // the effects of those quirks, as KEY=VALUE
	Detail       string    `json:"detail,omitempty"`        // why the request was invalid or its transfer failed
	Message      string    `json:"why"`                     // the decision, explained for a person
	Record       BootState `json:"record,omitempty"`        // state of the boot record; empty if there was none
	Mode         string    `json:"mode,omitempty"`
	Stage        string    `json:"stage,omitempty"`
	Arch         int       `json:"arch"`
	Loader       string    `json:"loader,omitempty"`
	Image        *ImageRef `json:"image,omitempty"`
	Address      string    `json:"address,omitempty"` // the machine's IP address, with prefix length
	// QuirksAffectTFTP is set if a quirk changes the options of TFTP transfers.
	QuirksAffectTFTP bool `json:"quirks_affect_tftp,omitempty"`
}
