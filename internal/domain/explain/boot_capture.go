package explain

import (
	"bytes"
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/capture"
	"muster.internal/internal/proto/dhcp"
)

// A Wire is the analysis of the network boots in a packet capture.
type Wire struct {
	Frames   int       `json:"frames"` // frames in the file
	Used     int       `json:"used"`   // frames that belong to a boot
	Attempts []Attempt `json:"attempts"`
	Servers  []Server  `json:"servers"`
	Warnings []string  `json:"warnings"`
	Faults   []Line    `json:"faults"` // frames that cannot be parsed
	// Incomplete describes the part of the capture that could not be read.
	Incomplete string `json:"incomplete,omitempty"`
}

// An Attempt is one boot attempt of one machine.
type Attempt struct {
	MAC      string            `json:"mac"`
	From     time.Time         `json:"from"`
	To       time.Time         `json:"to"`
	Firmware *api.BootFirmware `json:"firmware,omitempty"` // from the attempt's first message
	Lines    []Line            `json:"lines"`
	// Verdict is muster's current decision on the attempt's last DHCP request.
	Verdict *api.BootVerdict `json:"verdict,omitempty"`
	// Admitted is the decision that the attempt's first message would get if the boot
	// policy admitted the machine. It is nil if the machine is already admitted.
	Admitted *api.BootVerdict `json:"admitted,omitempty"`

	rank  int  // how far the boot has come; see senderRanks
	acked bool // a server has sent a DHCP ACK to the program that rank stands for
}

// senderRanks orders the programs that send DHCP requests in the course of a boot.
var senderRanks = map[api.BootSender]int{api.SenderFirmware: 0, api.SenderIPXE: 1, api.SenderSystem: 2}

// A Line describes one packet, or several identical packets in a row.
type Line struct {
	Frame  int       `json:"frame"`
	At     time.Time `json:"at"`
	Via    string    `json:"via"`              // DHCP, TFTP, HTTP
	Server string    `json:"server,omitempty"` // the sending server; empty if the machine sent the packet
	VLANs  []uint16  `json:"vlans,omitempty"`
	Text   string    `json:"text"`
	Times  int       `json:"times"` // number of consecutive repeats
	// Verdict is muster's current decision on a request.
	Verdict *api.BootVerdict `json:"verdict,omitempty"`

	xid     uint32 // the DHCP transaction ID
	payload []byte
}

// A Server is a DHCP server that answers in a capture.
type Server struct {
	Address string `json:"address"`
	MAC     string `json:"mac"`    // source MAC of its replies, which may be a relay's
	Muster  bool   `json:"muster"` // its replies look like a muster booter's
	Answers int    `json:"answers"`
	NAKs    int    `json:"naks,omitempty"`
	Gives   string `json:"gives"` // summary of the server's last answer
}

// Sites returns the boot record, policy and other inputs with which a booter would decide how to answer
// the machine with the given MAC address.
type Sites func(mac string) Site

// ReadWire groups the frames of a capture by machine and boot attempt.
func ReadWire(f capture.File, sites Sites) Wire {
	w := &captureReader{
		sites:     sites,
		current:   map[string]*Attempt{},
		servers:   map[string]*Server{},
		owners:    map[netip.Addr]string{},
		transfers: map[netip.AddrPort]*transfer{},
	}
	w.out.Frames, w.out.Incomplete = f.Total, f.Fault
	for i := range f.Frames {
		w.readFrame(&f.Frames[i])
	}
	return w.finish()
}

// A captureReader builds a Wire from one frame after another.
type captureReader struct {
	out       Wire
	sites     Sites
	attempts  []*Attempt
	current   map[string]*Attempt          // each machine's latest attempt, by MAC address
	servers   map[string]*Server           // by IP address
	owners    map[netip.Addr]string        // MAC address by IP address
	transfers map[netip.AddrPort]*transfer // by the client's address and port
}

// A transfer tracks the size of one TFTP download.
type transfer struct {
	attempt *Attempt
	line    int // the index of the request in attempt.Lines
	server  netip.Addr
	blocks  int
	bytes   int
	ended   bool
}

const (
	// maxFaults limits how many unparsable frames are listed.
	maxFaults = 50
	// maxDuplicateDelay is the time within which identical packets count as a single packet that was
	// captured on two interfaces.
	maxDuplicateDelay = 10 * time.Millisecond
	// maxAttemptGap is the silence after which a DHCP DISCOVER begins a new boot attempt.
	maxAttemptGap = 2 * time.Minute

	tftpPort = 69
	// dhcpNAK is the type of a DHCP NAK. Package dhcp has no name for it, because muster never sends one.
	dhcpNAK = 6
)

func (w *captureReader) addFault(f *capture.Frame, via, text string) {
	if len(w.out.Faults) < maxFaults {
		w.out.Faults = append(w.out.Faults, Line{Frame: f.Number, At: f.At, Via: via, VLANs: f.VLANs, Text: text, Times: 1})
	}
}

func (w *captureReader) readFrame(f *capture.Frame) {
	usesPort := func(ports ...uint16) bool {
		return slices.Contains(ports, f.Src.Port()) || slices.Contains(ports, f.Dst.Port())
	}
	switch {
	case f.Fault != "":
		w.addFault(f, "IP", f.Fault)
	case f.Proto == capture.UDP && usesPort(dhcp.ServerPort, dhcp.ClientPort, dhcp.PXEPort):
		w.out.Used++
		w.readDHCP(f)
	case f.Proto == capture.UDP && f.Dst.Port() == tftpPort:
		w.out.Used++
		w.tftpRequest(f)
	case f.Proto == capture.UDP:
		if w.tftpData(f) {
			w.out.Used++
		}
	case f.Proto == capture.TCP:
		if w.readHTTP(f) {
			w.out.Used++
		}
	}
}

// currentAttempt returns a machine's current attempt, starting one if needed.
func (w *captureReader) currentAttempt(mac string, at time.Time) *Attempt {
	a := w.current[mac]
	if a == nil {
		a = &Attempt{MAC: mac, From: at}
		w.current[mac] = a
		w.attempts = append(w.attempts, a)
	}
	a.To = at
	return a
}

// addLine appends a line, or counts it as a repeat of the previous one. It returns the
// line's index.
func (a *Attempt) addLine(l Line) int {
	if n := len(a.Lines); n > 0 {
		last := &a.Lines[n-1]
		sameRoute := last.Server == l.Server && last.Via == l.Via && slices.Equal(last.VLANs, l.VLANs)
		if sameRoute && last.Text == l.Text {
			// A packet that was captured on two interfaces is not a repeat.
			isDuplicate := bytes.Equal(last.payload, l.payload) && l.At.Sub(last.At) <= maxDuplicateDelay
			if !isDuplicate {
				last.Times++
			}
			return n - 1
		}
	}
	l.Times = 1
	a.Lines = append(a.Lines, l)
	return len(a.Lines) - 1
}

func (w *captureReader) readDHCP(f *capture.Frame) {
	var p dhcp.Packet
	if err := p.Parse(f.Payload); err != nil {
		reason := strings.TrimPrefix(err.Error(), "dhcp: ")
		w.addFault(f, "DHCP", reason+fmt.Sprintf(" (%v to %v, %d bytes)", f.Src, f.Dst, len(f.Payload)))
		return
	}
	m, ok := p.MAC()
	if !ok {
		w.addFault(f, "DHCP", fmt.Sprintf("not an Ethernet address (hardware type %d, %d bytes)", p.HType, p.HLen))
		return
	}
	l := Line{Frame: f.Number, At: f.At, Via: "DHCP", VLANs: f.VLANs, xid: p.XID, payload: f.Payload}
	if p.Op == dhcp.BootReply {
		w.readReply(f, &p, m.String(), l)
		return
	}
	w.readRequest(&p, m.String(), l)
}

// readRequest records a DHCP request. A restarted boot begins a new attempt.
func (w *captureReader) readRequest(p *dhcp.Packet, mac string, l Line) {
	fw := Firmware(p)
	rank := senderRanks[fw.Stage]
	if a := w.current[mac]; a != nil && p.Type() == dhcp.Discover {
		wentBack := rank < a.rank                 // such as firmware after iPXE
		repeatsStage := rank == a.rank && a.acked // the same program starts over although it got an address
		if wentBack || repeatsStage || l.At.Sub(a.To) > maxAttemptGap {
			delete(w.current, mac)
		}
	}
	a := w.currentAttempt(mac, l.At)
	a.acked = a.acked && rank == a.rank
	a.rank = rank
	if a.Firmware == nil {
		a.Firmware = &fw
		a.Admitted = w.verdictIfAdmitted(p, mac)
	}
	l.Text = fw.Message + " from " + describeFirmware(&fw)
	if d, ok := w.sites(mac).Decide(p); ok {
		v := d.Verdict()
		l.Verdict, a.Verdict = &v, &v
	}
	a.addLine(l)
}

// describeFirmware describes the sender of a DHCP request, its relay, and what it asks for.
func describeFirmware(f *api.BootFirmware) string {
	s := f.Stage.String()
	if f.Arch >= 0 {
		s += ", " + f.Name
	} else if f.Class != "" {
		s += ", class " + f.Class
	}
	if f.Giaddr != "" {
		s += ", via relay " + f.Giaddr
		if f.Circuit != "" {
			s += " circuit " + f.Circuit
		}
	}
	if f.Server != "" {
		s += ", to server " + f.Server
	}
	if f.RequestedAddress != "" {
		s += ", for " + f.RequestedAddress
	}
	return s
}

// verdictIfAdmitted returns the decision that a DHCP request would get if the boot policy admitted the
// machine, or nil if the machine is already admitted. It assumes the policy's enrollment image if the booter
// has that, and otherwise a placeholder image for every architecture.
func (w *captureReader) verdictIfAdmitted(p *dhcp.Packet, mac string) *api.BootVerdict {
	s := w.sites(mac)
	if s.Record != nil && s.Record.State != api.Discovered {
		return nil
	}
	if image := s.Policy.EnrollmentImage; image == nil || s.staged(image.Digest) == nil {
		placeholder := api.Image{
			Name: "any", Digest: "sha256:any", Kind: api.LinuxImage,
			Variants: []api.ImageVariant{{Arch: "amd64"}, {Arch: "arm64"}},
		}
		s.Policy.EnrollmentImage = &api.ImageRef{Name: placeholder.Name, Digest: placeholder.Digest}
		s.Image = func(string) *api.Image { return &placeholder }
	}
	// Pretend that the machine is admitted, with a dummy address.
	s.Record = &api.BootRecord{MAC: mac, State: api.Enrolling, Mode: api.NormalMode, Address: "192.0.2.1",
		Networking: &api.Networking{Address: "192.0.2.1/24"}}
	d, ok := s.Decide(p)
	if !ok {
		return nil
	}
	v := d.Verdict()
	return &v
}

// readReply records a DHCP reply to the machine with the given MAC address, and the server that sent it.
func (w *captureReader) readReply(f *capture.Frame, p *dhcp.Packet, mac string, l Line) {
	from := serverOf(p)
	if !from.IsValid() {
		from = f.Src.Addr()
	}
	l.Server, l.Text = from.String(), Reply(p)
	key := from.String()
	s := w.servers[key]
	if s == nil {
		s = &Server{Address: key, MAC: dhcp.MAC(f.SrcMAC).String()}
		w.servers[key] = s
	}
	// A muster booter names a boot file in a directory that is called after the client's MAC address.
	file := bootFile(p)
	s.Muster = s.Muster || strings.Contains(file, strings.ReplaceAll(mac, ":", "-")+"/")
	s.Answers++
	s.Gives = l.Text
	a := w.currentAttempt(mac, l.At)
	switch p.Type() {
	case dhcp.Ack:
		a.acked = true
		if !p.YIAddr.IsUnspecified() {
			w.owners[p.YIAddr] = mac
		}
	case dhcpNAK:
		s.NAKs++
	}
	a.addLine(l)
}

// macAt returns the MAC address to which a DHCP ACK in the capture assigned the given IP address. Only if
// there is none does it return eth, the source address of the Ethernet frame, because a routed frame
// carries the router's MAC address.
func (w *captureReader) macAt(at netip.AddrPort, eth [6]byte) string {
	if mac := w.owners[at.Addr()]; mac != "" {
		return mac
	}
	return dhcp.MAC(eth).String()
}

// finish completes the transfers, sorts the servers and adds warnings.
func (w *captureReader) finish() Wire {
	for _, t := range w.transfers {
		t.finish()
	}
	out := w.out
	out.Attempts, out.Servers = []Attempt{}, []Server{}
	for _, a := range w.attempts {
		out.Attempts = append(out.Attempts, *a)
	}
	for _, s := range w.servers {
		out.Servers = append(out.Servers, *s)
	}
	slices.SortFunc(out.Servers, func(a, b Server) int { return cmp.Compare(a.Address, b.Address) })
	if n := len(out.Servers); n > 1 {
		var names []string
		for _, s := range out.Servers {
			names = append(names, s.Address+" ("+s.MAC+")")
		}
		out.Warnings = append(out.Warnings,
			fmt.Sprintf("%d DHCP servers answer on this segment: %s; a machine may pick any of them",
				n, strings.Join(names, ", ")))
	}
	for _, s := range out.Servers {
		if s.NAKs > 0 {
			out.Warnings = append(out.Warnings,
				fmt.Sprintf("DHCP server %s sends NAKs, which interrupt machines that another server is booting", s.Address))
		}
	}
	if out.Warnings == nil {
		out.Warnings = []string{}
	}
	if out.Faults == nil {
		out.Faults = []Line{}
	}
	return out
}

// decideFile returns how a booter would now answer the machine's TFTP or HTTP request for a boot stage,
// or nil if mac is invalid.
func (w *captureReader) decideFile(mac string, via boot.Via, stage boot.Stage) *api.BootVerdict {
	m, err := dhcp.ParseMAC(mac)
	if err != nil {
		return nil
	}
	d := w.sites(mac).Ask(boot.Request{Via: via, MAC: m, Want: stage})
	v := d.Verdict()
	return &v
}
