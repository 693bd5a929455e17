package api

import "time"

// Bounds of a trace.
const (
	// TraceSteps is how many exchanges are remembered of one machine.
	TraceSteps = 16
	// TracePacket is how many bytes are kept of a DHCP message; firmware's are
	// shorter (RFC 2131 section 2 lets it expect 576 of anybody).
	TracePacket = 640
	// TraceBatch is how many machines one report may hold.
	TraceBatch = 128
)

// A BootTrace is what one booter remembers of one machine's last exchanges,
// oldest first. It holds no secret: what boot scripts and files say is not part
// of it, and HTTP requests are named by what they are for.
type BootTrace struct {
	Booter string     `json:"booter"`
	MAC    string     `json:"mac"`
	At     time.Time  `json:"at"` // of the last exchange
	Steps  []BootStep `json:"steps"`
}

// A BootStep is one exchange, or several in a row that differ in nothing but
// their time.
type BootStep struct {
	First time.Time `json:"first"`
	At    time.Time `json:"at"` // the last of Count
	Count int       `json:"count"`

	Via       string `json:"via"`    // DHCP, TFTP or HTTP
	Request   string `json:"asked"`  // DISCOVER, a file's name, what an HTTP request is for
	Source    string `json:"source"` // address and port that it came from
	Interface string `json:"interface,omitempty"`
	Packet    []byte `json:"packet,omitempty"` // DHCP: the message, up to TracePacket bytes
	Reply     []byte `json:"answer,omitempty"` // DHCP: what was sent, up to TracePacket bytes
	To        string `json:"to,omitempty"`     // DHCP: where the answer went

	BootVerdict

	// Outcome of a transfer: done, cut (the client went away in the middle),
	// aborted (it said so), lost (it fell silent), failed (by our fault);
	// empty: under way, or DHCP.
	Outcome string `json:"outcome,omitempty"`
	Sent    int64  `json:"sent,omitempty"` // bytes
	Size    int64  `json:"size,omitempty"` // of the whole file
	Millis  int64  `json:"milliseconds,omitempty"`
}

// A BootVerdict is a boot decision as it is shown and kept.
type BootVerdict struct {
	Serve   bool      `json:"serve"`
	Reason  string    `json:"reason"` // "served", or why not, by its name
	Rule    string    `json:"rule,omitempty"`
	Quirk   string    `json:"quirk,omitempty"`  // the row of firmware quirks that applied
	Message string    `json:"why"`              // for people
	Record  BootState `json:"record,omitempty"` // the boot record's state; empty: there was none
	Mode    string    `json:"mode,omitempty"`
	Stage   string    `json:"stage,omitempty"`
	Arch    int       `json:"arch"`
	Loader  string    `json:"loader,omitempty"`
	Image   *ImageRef `json:"image,omitempty"`
	Address string    `json:"address,omitempty"` // with prefix length
}
