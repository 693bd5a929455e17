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

	rank  int // progress: 0 firmware, 1 iPXE, 2 operating system
	acked bool
}

// A Line is one packet.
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

	xid     uint32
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

// Sites returns the inputs to boot.Decide for a MAC address.
type Sites func(mac string) Site

// ReadWire groups the frames of a capture by machine and boot attempt.
func ReadWire(f capture.File, sites Sites) Wire {
	w := &captureReader{sites: sites, servers: map[string]*Server{}, current: map[string]*Attempt{}, owners: map[netip.Addr]string{}, transfers: map[netip.AddrPort]*transfer{}}
	w.out.Frames, w.out.Incomplete = f.Total, f.Fault
	for i := range f.Frames {
		w.readFrame(&f.Frames[i])
	}
	return w.finish()
}

type captureReader struct {
	out       Wire
	sites     Sites
	attempts  []*Attempt
	current   map[string]*Attempt // by MAC
	servers   map[string]*Server
	owners    map[netip.Addr]string // MAC address by IP address
	transfers map[netip.AddrPort]*transfer
}

// A transfer tracks the size of one TFTP download.
type transfer struct {
	a      *Attempt
	line   int
	server netip.Addr
	blocks int
	bytes  int
	ended  bool
}

const maxFaults = 50

func (w *captureReader) addFault(f *capture.Frame, via, text string) {
	if len(w.out.Faults) < maxFaults {
		w.out.Faults = append(w.out.Faults, Line{Frame: f.Number, At: f.At, Via: via, VLANs: f.VLANs, Text: text, Times: 1})
	}
}

func (w *captureReader) readFrame(f *capture.Frame) {
	ports := [2]uint16{f.Src.Port(), f.Dst.Port()}
	on := func(ps ...uint16) bool { return slices.Contains(ps, ports[0]) || slices.Contains(ps, ports[1]) }
	switch {
	case f.Fault != "":
		w.addFault(f, "IP", f.Fault)
	case f.Proto == capture.UDP && on(dhcp.ServerPort, dhcp.ClientPort, dhcp.PXEPort):
		w.out.Used++
		w.readDHCP(f)
	case f.Proto == capture.UDP && ports[1] == 69:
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
		if o := &a.Lines[n-1]; o.Text == l.Text && o.Server == l.Server && o.Via == l.Via && slices.Equal(o.VLANs, l.VLANs) {
			if !bytes.Equal(o.payload, l.payload) || l.At.Sub(o.At) > 10*time.Millisecond { // ignore one packet captured on two interfaces
				o.Times++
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
		w.addFault(f, "DHCP", strings.TrimPrefix(err.Error(), "dhcp: ")+fmt.Sprintf(" (%v to %v, %d bytes)", f.Src, f.Dst, len(f.Payload)))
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
	rank := map[api.BootSender]int{api.SenderFirmware: 0, api.SenderIPXE: 1, api.SenderSystem: 2}[fw.Stage]
	if a := w.current[mac]; a != nil && p.Type() == dhcp.Discover && (rank < a.rank || rank == a.rank && a.acked || l.At.Sub(a.To) > 2*time.Minute) {
		delete(w.current, mac)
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

func describeFirmware(f *api.BootFirmware) string {
	s := string(f.Stage)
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

// verdictIfAdmitted returns the decision that the machine would get if it were
// admitted. It uses the policy's image if that is staged, and otherwise a placeholder
// for every architecture.
func (w *captureReader) verdictIfAdmitted(p *dhcp.Packet, mac string) *api.BootVerdict {
	s := w.sites(mac)
	if s.Record != nil && s.Record.State != api.Discovered {
		return nil
	}
	if pi := s.Policy.EnrollmentImage; pi == nil || s.staged(pi.Digest) == nil {
		any := api.Image{Name: "any", Digest: "sha256:any", Kind: api.LinuxImage, Variants: []api.ImageVariant{{Arch: "amd64"}, {Arch: "arm64"}}}
		s.Policy.EnrollmentImage = &api.ImageRef{Name: any.Name, Digest: any.Digest}
		s.Image = func(string) *api.Image { return &any }
	}
	s.Record = &api.BootRecord{MAC: mac, State: api.Enrolling, Mode: api.NormalMode, Address: "192.0.2.1",
		Networking: &api.Networking{Address: "192.0.2.1/24"}}
	d, ok := s.Decide(p)
	if !ok {
		return nil
	}
	v := d.Verdict()
	return &v
}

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
	case 6: // NAK
		s.NAKs++
	}
	a.addLine(l)
}

// macAt returns the MAC address of the machine at an IP address. It prefers DHCP
// assignments, because a routed frame carries the router's MAC.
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
		out.Warnings = append(out.Warnings, fmt.Sprintf("%d DHCP servers answer on this segment: %s; a machine may pick any of them", n, strings.Join(names, ", ")))
	}
	for _, s := range out.Servers {
		if s.NAKs > 0 {
			out.Warnings = append(out.Warnings, fmt.Sprintf("DHCP server %s sends NAKs, which interrupt machines that another server is booting", s.Address))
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

// decideFile returns the current decision on a file request.
func (w *captureReader) decideFile(mac string, via boot.Via, stage boot.Stage) *api.BootVerdict {
	m, err := dhcp.ParseMAC(mac)
	if err != nil {
		return nil
	}
	d := w.sites(mac).Ask(boot.Request{Via: via, MAC: m, Want: stage})
	v := d.Verdict()
	return &v
}
