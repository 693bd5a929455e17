package booter

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"flag"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/sys/udp"
	"muster.internal/internal/testbed"
)

var update = flag.Bool("update", false, "rewrite golden files")

// A firmware is a DHCP client. It poses as a relay that requests replies on its source
// port (RFC 8357), because port 67 needs root.
type firmware struct {
	t     *testing.T
	conn  *net.UDPConn
	mac   dhcp.MAC
	arch  byte
	ipxe  bool
	xid   uint32
	class string
}

func newFirmware(t *testing.T, b *Booter, mac string, arch byte) *firmware {
	t.Helper()
	m, err := dhcp.ParseMAC(mac)
	if err != nil {
		t.Fatal(err)
	}
	c, err := net.DialUDP("udp4", nil, &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: b.Ports().DHCP})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return &firmware{t: t, conn: c, mac: m, arch: arch}
}

func (f *firmware) message(typ dhcp.MessageType) *dhcp.Packet {
	p := &dhcp.Packet{Op: dhcp.BootRequest, Hops: 1, XID: 42, GIAddr: netip.MustParseAddr("127.0.0.1")}
	p.SetMAC(f.mac)
	p.Set(dhcp.OptMessageType, []byte{byte(typ)})
	p.Set(dhcp.OptClassID, []byte(cmp.Or(f.class, "PXEClient:Arch:00007:UNDI:003000")))
	p.Set(dhcp.OptArch, []byte{0, f.arch})
	if f.ipxe {
		p.Set(dhcp.OptUserClass, []byte("iPXE"))
	}
	p.Set(dhcp.OptRelayInfo, []byte{dhcp.RelayCircuitID, 3, 'b', 'r', '1', dhcp.RelaySourcePort, 0})
	return p
}

// ask sends a message and returns its reply, or nil on timeout.
func (f *firmware) ask(p *dhcp.Packet, timeout time.Duration) *dhcp.Packet {
	f.t.Helper()
	f.xid++
	p.XID = f.xid
	if _, err := f.conn.Write(p.Append(nil)); err != nil {
		f.t.Fatal(err)
	}
	f.conn.SetReadDeadline(time.Now().Add(timeout))
	buf := make([]byte, 2048)
	for {
		n, err := f.conn.Read(buf)
		if err != nil {
			return nil
		}
		var a dhcp.Packet
		if err := a.Parse(buf[:n]); err != nil {
			f.t.Fatal(err)
		}
		if a.XID == f.xid { // skip late replies to earlier messages
			return &a
		}
	}
}

// lease performs DISCOVER and REQUEST and returns the ACK.
func (f *firmware) lease() *dhcp.Packet {
	f.t.Helper()
	var offer *dhcp.Packet
	testbed.WaitFor(f.t, f.mac.String()+" gets an offer", func() bool {
		offer = f.ask(f.message(dhcp.Discover), 100*time.Millisecond)
		return offer != nil
	})
	req := f.message(dhcp.Request)
	req.Set(dhcp.OptServerID, offer.Get(dhcp.OptServerID))
	a := offer.YIAddr.As4()
	req.Set(dhcp.OptRequestedIP, a[:])
	ack := f.ask(req, testbed.Patience)
	if ack == nil || ack.Type() != dhcp.Ack || ack.YIAddr != offer.YIAddr {
		f.t.Fatalf("REQUEST got %+v", ack)
	}
	return ack
}

// TestCapturedFirmware replays requests from real firmware. The golden file lists each
// request with its reply, or the reason why it was ignored.
func TestCapturedFirmware(t *testing.T) {
	p := newFakePlane()
	ref := p.addImage("node-1", "kernel", "initrd", "amd64", "arm64")
	p.policy.Networks = adminNetwork()
	for i, m := range []string{"a1", "b1", "c1", "d1", "e1", "f1"} {
		r := enrolledRecord(i, ref)
		r.MAC = "52:54:00:77:00:" + m
		p.set(r)
	}
	cfg := loopbackConfig(t, p)
	cfg.Ports = Ports{-1, -1, -1, -1, -1}
	cfg.Address = netip.MustParseAddr("10.77.0.1") // the server address in the captures
	cfg.readLinks = oneLink
	b, err := Listen(cfg)
	if err != nil {
		t.Fatal(err)
	}
	b.site.HTTP = netip.MustParseAddrPort("10.77.0.1:80")
	start(t, b)
	waitStaged(t, b, ref)
	r := newResponder(b, false)
	var out strings.Builder
	var req, ans dhcp.Packet
	for _, f := range capturedRequests(t) {
		if err := req.Parse(f.payload); err != nil {
			t.Fatal(err)
		}
		if v := req.Get(dhcp.OptRequestedIP); v != nil { // replace the address that the captured server offered
			m, _ := req.MAC()
			copy(v, parse4(b.dir.lookup(m).Address))
		}
		before := b.Counters()
		raw := req.Append(nil)
		got, dst := r.respond(raw, f.src, 0)
		fmt.Fprintf(&out, "%s %v arch %x ipxe %v\n", f.file, req.Type(), req.Get(dhcp.OptArch), req.IPXE())
		if got == nil {
			fmt.Fprintf(&out, "    silence: %s\n", increasedCounter(before, b.Counters()))
			continue
		}
		if err := ans.Parse(got); err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(&out, "    %v to %v, %d bytes, flags %04x, your %v, server %v, file %q\n", ans.Type(), describeRoute(dst), len(got), ans.Flags, ans.YIAddr, ans.SIAddr, ans.File)
		for _, o := range ans.Options {
			fmt.Fprintf(&out, "        %d %x %s\n", o.Code, o.Value, readable(o.Value))
		}
	}
	golden(t, "testdata/captured.golden", out.String())
}

func describeRoute(r dhcp.Route) string {
	if r.Frame {
		return "the hardware address, " + r.To.String()
	}
	return r.To.String()
}

func readable(b []byte) string {
	for _, c := range b {
		if c < ' ' || c > '~' || len(b) < 5 {
			return ""
		}
	}
	return string(b)
}

func parse4(s string) []byte {
	a := netip.MustParseAddr(s).As4()
	return a[:]
}

func increasedCounter(before, after map[string]int64) string {
	for name, n := range after {
		if n > before[name] && strings.HasPrefix(name, "dhcp_") {
			return name
		}
	}
	return "nothing was counted"
}

func golden(t *testing.T, name, got string) {
	t.Helper()
	if *update {
		os.MkdirAll(filepath.Dir(name), 0o755)
		if err := os.WriteFile(name, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("%s differs (rewrite with -update):\n%s", name, got)
	}
}

type captured struct {
	file    string
	src     netip.AddrPort
	payload []byte
}

// capturedRequests returns the DHCP requests in package dhcp's test captures.
func capturedRequests(t testing.TB) (out []captured) {
	files, _ := filepath.Glob("../proto/dhcp/testdata/pcap/gold-*.pcap")
	for _, name := range files {
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		for b = b[24:]; len(b) >= 16; {
			n := int(binary.LittleEndian.Uint32(b[8:]))
			eth := b[16 : 16+n]
			b = b[16+n:]
			if len(eth) < 42 || binary.BigEndian.Uint16(eth[12:]) != 0x0800 || eth[23] != 17 || binary.BigEndian.Uint16(eth[36:]) != 67 {
				continue
			}
			u := eth[14+int(eth[14]&15)*4:]
			if u[8] == dhcp.BootRequest {
				out = append(out, captured{filepath.Base(name), netip.AddrPortFrom(netip.AddrFrom4([4]byte(eth[26:30])),
					binary.BigEndian.Uint16(u)), u[8:binary.BigEndian.Uint16(u[4:])]})
			}
		}
	}
	if len(out) < 20 {
		t.Fatalf("only %d captured requests", len(out))
	}
	return out
}

func TestPacketPathDoesNotAllocate(t *testing.T) {
	p := newFakePlane()
	ref := p.addImage("node-1", "kernel", "initrd")
	p.policy.Networks = adminNetwork()
	p.set(enrolledRecord(1, ref))
	p.set(api.BootRecord{MAC: mac(2), State: api.BootDecommissioned})
	b, stop := run(t, loopbackConfig(t, p))
	waitStaged(t, b, ref)
	r := newResponder(b, false)
	src := netip.MustParseAddrPort("127.0.0.1:4011")
	machines := map[string]*firmware{"served": newFirmware(t, b, mac(1), 7), "silent": newFirmware(t, b, mac(2), 7)}
	stop() // allocations are counted for the whole process
	for name, f := range machines {
		msg := f.message(dhcp.Discover).Append(nil)
		got, _ := r.respond(msg, src, 0) // the first request allocates for its report and log line
		if (got != nil) != (name == "served") {
			t.Fatalf("%s: %x", name, got)
		}
		if n := testing.AllocsPerRun(100, func() { r.respond(msg, src, 0) }); n != 0 {
			t.Errorf("%s: %v allocations for each packet", name, n)
		}
	}
}

// oneLink stands in for the interfaces of a host that has 10.77.0.1.
func oneLink() ([]link, error) {
	return []link{{name: "seg0", index: 2, up: true, carrier: true, addrs: []netip.Addr{netip.MustParseAddr("10.77.0.1")}}}, nil
}

// newOfflineBooter returns a Booter without sockets.
func newOfflineBooter(t testing.TB, p *fakePlane) *Booter {
	t.Helper()
	b, err := Listen(Config{Name: "b", Control: p, Enroll: p, Dir: t.TempDir(), Address: netip.MustParseAddr("10.77.0.1"),
		Ports: Ports{DHCP: -1, TFTP: -1, HTTP: -1, Bus: -1}, BusUser: "guest", BusPassword: "s3cret", readLinks: oneLink})
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// newTestResponder returns a responder with the given number of enrolled machines.
func newTestResponder(t testing.TB, machines int) *responder {
	p := newFakePlane()
	bo := newOfflineBooter(t, p)
	ref := p.addImage("node-1", "kernel", "initrd")
	i := p.images[ref.Digest]
	bo.stage.images = map[string]*api.Image{ref.Digest: &i}
	bo.loaders.files.Store(&map[string][]byte{"snponly.efi": {1}, "undionly.kpxe": {1}})
	pol := api.DefaultBootPolicy()
	pol.Networks = adminNetwork()
	f := api.BooterFeed{Policy: &pol}
	for n := range machines {
		f.Records = append(f.Records, enrolledRecord(n, ref))
	}
	bo.dir.Apply(0, f)
	return newResponder(bo, false)
}

// BenchmarkAnswer measures a four-way exchange without system calls. The cost must not
// grow with the number of records. A fixed set of clients isolates the lookup cost;
// cycling through all machines adds CPU cache misses. It reports CPU time, which is
// meaningful on a busy machine.
func BenchmarkAnswer(b *testing.B) {
	src := netip.MustParseAddrPort("127.0.0.1:4011")
	for _, records := range []int{10, 10000, 100000} {
		r := newTestResponder(b, records)
		for _, asking := range slices.Compact([]int{10, records}) {
			machines := make([]dhcp.MAC, asking)
			addresses := make([][4]byte, asking)
			for i := range machines {
				known := enrolledRecord(i*7919%asking*(records/asking), nil) // scatter consecutive requests across the table
				machines[i], _ = dhcp.ParseMAC(known.MAC)
				addresses[i] = [4]byte(parse4(known.Address))
			}
			f := &firmware{arch: 7, mac: machines[0]}
			discover, request := f.message(dhcp.Discover), f.message(dhcp.Request)
			request.Set(dhcp.OptServerID, []byte{10, 77, 0, 1})
			request.Set(dhcp.OptRequestedIP, addresses[0][:])
			msgs := [2][]byte{discover.Append(nil), request.Append(nil)}
			claimed := bytes.LastIndex(msgs[1], append([]byte{dhcp.OptRequestedIP, 4}, addresses[0][:]...)) + 2
			b.Run(fmt.Sprintf("records=%d/asking=%d", records, asking), func(b *testing.B) {
				exchange := func(i int) {
					copy(msgs[1][claimed:], addresses[i][:])
					for _, msg := range msgs {
						copy(msg[28:], machines[i][:])
						if out, _ := r.respond(msg, src, 0); out == nil {
							b.Fatalf("silence: %s", r.x.Decision.Why())
						}
					}
				}
				for i := range machines { // warm up: per-machine state is allocated on the first request
					exchange(i)
				}
				runtime.GC()
				b.ReportAllocs()
				var before, after syscall.Rusage
				syscall.Getrusage(syscall.RUSAGE_SELF, &before)
				for i := 0; b.Loop(); i++ {
					exchange(i % asking)
				}
				syscall.Getrusage(syscall.RUSAGE_SELF, &after)
				used := after.Utime.Nano() + after.Stime.Nano() - before.Utime.Nano() - before.Stime.Nano()
				b.ReportMetric(float64(used)/float64(b.N), "cpu-ns/op")
			})
		}
	}
}

// FuzzAnswer checks that every reply is well formed, goes to a known machine, and is an
// OFFER, an ACK or a BOOTP reply to a BOOTP request. It must never be a NAK.
func FuzzAnswer(f *testing.F) {
	for _, c := range capturedRequests(f) {
		f.Add(c.payload)
	}
	fw := &firmware{mac: dhcp.MAC{0x52, 0x54, 0, 0x77, 0, 7}, arch: 7}
	f.Add(fw.message(dhcp.Discover).Append(nil))
	f.Add(fw.message(dhcp.Request).Append(nil))
	otherServerRequest := fw.message(dhcp.Request)
	otherServerRequest.Set(dhcp.OptServerID, []byte{10, 77, 100, 1})
	otherServerRequest.Set(dhcp.OptRequestedIP, []byte{10, 77, 100, 2})
	f.Add(otherServerRequest.Append(nil))
	r := newTestResponder(f, 256) // covers any mutation of a MAC's last byte
	src := netip.MustParseAddrPort("127.0.0.1:4011")
	f.Fuzz(func(t *testing.T, raw []byte) {
		out, _ := r.respond(raw, src, 0)
		if out == nil {
			return
		}
		var a dhcp.Packet
		if len(out) > dhcp.MaxSize {
			return // echoed options of an already long request
		}
		if err := a.Parse(out); err != nil || len(out) < dhcp.MinSize {
			t.Fatalf("%d bytes, %v", len(out), err)
		}
		m, ok := a.MAC()
		if typ := a.Type(); !ok || typ != dhcp.Offer && typ != dhcp.Ack && (typ != 0 || r.x.Request.Type != 0) || r.b.dir.lookup(m) == nil {
			t.Fatalf("%v to %v", typ, m)
		}
	})
}

func TestMalformedPacketsAreIgnored(t *testing.T) {
	p := newFakePlane()
	b, _ := run(t, loopbackConfig(t, p))
	f := newFirmware(t, b, mac(1), 0)
	for _, raw := range [][]byte{nil, {1}, make([]byte, 300), make([]byte, 5000)} {
		f.conn.Write(raw)
	}
	reply := f.message(dhcp.Offer)
	reply.Op = dhcp.BootReply
	f.conn.Write(reply.Append(nil))
	infini := f.message(dhcp.Discover)
	infini.HType = 32
	f.conn.Write(infini.Append(nil))
	testbed.WaitFor(t, "malformed packets are counted", func() bool {
		c := b.Counters()
		return c["dhcp_silent_malformed"] >= 4 && c["dhcp_silent_not_ethernet"] == 1
	})
	if len(p.sightings()) != 0 {
		t.Errorf("malformed packets were reported as sightings: %+v", p.sightings())
	}
}

// TestSendErrorDoesNotStopBatch checks that a reply that the kernel rejects is counted,
// and that the rest of its batch is sent.
func TestSendErrorDoesNotStopBatch(t *testing.T) {
	near, err := listenUDP(netip.MustParseAddrPort("127.0.0.1:0"), 0)
	if err != nil {
		t.Fatal(err)
	}
	defer near.Close()
	far, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer far.Close()
	fastConn, err := udp.NewMessages(near)
	if err != nil {
		t.Fatal(err)
	}
	var log bytes.Buffer
	b := &Booter{log: slog.New(slog.NewTextHandler(&log, nil)), counters: &counters{}}
	v := &replySender{b: b, conn: fastConn, bound: true}
	way := dhcp.Route{To: far.LocalAddr().(*net.UDPAddr).AddrPort()}
	for range 2 { // buffers are reused
		v.enqueue([]byte("one"), way, dhcp.MAC{2, 0, 0, 0, 0, 1}, netip.Addr{}, 0)
		v.enqueue(make([]byte, 1<<16), way, dhcp.MAC{2, 0, 0, 0, 0, 2}, netip.Addr{}, 0)
		v.enqueue([]byte("three"), way, dhcp.MAC{2, 0, 0, 0, 0, 3}, netip.Addr{}, 0)
		v.flush()
		in := make([]byte, 100)
		far.SetReadDeadline(time.Now().Add(testbed.Patience))
		for _, want := range []string{"one", "three"} {
			if n, err := far.Read(in); string(in[:n]) != want {
				t.Errorf("got %q, want %q, %v", in[:n], want, err)
			}
		}
	}
	if n := b.counters.counts[countSendErrors].Load(); n != 2 || strings.Count(log.String(), "02:00:00:00:00:02") != 2 {
		t.Errorf("%d errors counted: %s", n, log.String())
	}
}
