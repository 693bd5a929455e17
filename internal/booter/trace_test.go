package booter

import (
	"fmt"
	"log/slog"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/testbed"
)

// TestTracesRecordBoot runs a boot over real sockets and checks that the control plane
// receives every exchange, without secrets.
func TestTracesRecordBoot(t *testing.T) {
	t.Parallel()
	p := newFakePlane()
	ref := p.addImage("node-1", "kernel", "initrd")
	p.policy.Networks = adminNetwork()
	p.set(enrolledRecord(1, ref))
	p.set(api.BootRecord{MAC: mac(2), State: api.BootDecommissioned})
	b, _ := run(t, loopbackConfig(t, p))
	waitStaged(t, b, ref)

	fw := newFirmware(t, b, mac(1), 7)
	fw.lease()
	hyphens := strings.ReplaceAll(mac(1), ":", "-")
	if _, err := tftpGet(t, b, hyphens+"/snponly.efi", 1468, 4); err != nil {
		t.Fatal(err)
	}
	fw.ipxe = true
	fw.lease()
	base := "http://" + b.site.HTTP.String() + "/boot/" + hyphens
	var digests []string
	for _, f := range p.images[ref.Digest].Variants[0].Files {
		digests = append(digests, strings.TrimPrefix(f.Digest, "sha256:"))
	}
	for _, path := range []string{"start.ipxe", "script.ipxe?uuid=&serial=S%20ECRET&product=", "file/" + digests[0], "file/" + digests[1], "file/hidden-nonce-0123"} {
		r, err := http.Get(base + "/" + path)
		if err != nil {
			t.Fatal(err)
		}
		r.Body.Close()
	}
	silent := newFirmware(t, b, mac(2), 7)
	for range 5 {
		silent.ask(silent.message(dhcp.Discover), 10*time.Millisecond)
	}
	var got, quiet api.BootTrace
	underWay := func(s api.BootStep) bool { return s.Serve && s.Via != "DHCP" && s.Outcome == "" }
	testbed.WaitFor(t, "the traces are reported", func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		got, quiet = p.traces[mac(1)], p.traces[mac(2)]
		return len(got.Steps) == 10 && !slices.ContainsFunc(got.Steps, underWay) && len(quiet.Steps) == 1 && quiet.Steps[0].Count == 5
	})
	var out []string
	for _, s := range got.Steps {
		out = append(out, strings.TrimSpace(fmt.Sprint(s.Via, " ", s.Request, " ", s.Stage, " ", s.Reason, " ", s.Outcome)))
		if (s.Via == "DHCP") != (len(s.Packet) > 200 && len(s.Reply) >= dhcp.MinSize) {
			t.Errorf("%s %s: %d bytes asked, %d answered", s.Via, s.Request, len(s.Packet), len(s.Reply))
		}
		for _, secret := range []string{"s3cret", "ECRET", "hidden"} {
			if strings.Contains(fmt.Sprintf("%s %s %+v", s.Packet, s.Reply, s), secret) {
				t.Errorf("a trace contains %s: %+v", secret, s)
			}
		}
	}
	want := []string{"DHCP DISCOVER loader served", "DHCP REQUEST loader served", "TFTP snponly.efi loader served done",
		"DHCP DISCOVER start served", "DHCP REQUEST start served", "HTTP start.ipxe start served done", "HTTP script.ipxe script served done",
		"HTTP kernel file served done", "HTTP initrd file served done", "HTTP another file file not_offered"}
	if !slices.Equal(out, want) {
		t.Errorf("told:\n%s", strings.Join(out, "\n"))
	}
	if s := quiet.Steps[0]; s.Serve || s.Reason != "decommissioned" || s.Record != api.BootDecommissioned || !strings.Contains(s.Message, "muster boot enable") {
		t.Errorf("ignored request = %+v", s)
	}
}

// TestTracesAreBounded checks that memory is bounded, unknown machines do not evict
// known ones, and a request storm produces few reports.
func TestTracesAreBounded(t *testing.T) {
	p := newFakePlane()
	tr := newTraces("b", p, slog.New(slog.DiscardHandler), &counters{})
	now := time.Unix(1e9, 0)
	src := netip.MustParseAddrPort("10.0.0.1:68")
	msg := make([]byte, 2000)
	at := func(n int) dhcp.MAC { return dhcp.MAC{2, 0, byte(n >> 24), byte(n >> 16), byte(n >> 8), byte(n)} }
	note := func(n int, known bool, typ dhcp.MessageType, reason boot.Reason) {
		d := boot.Decision{MAC: at(n), Reason: reason}
		if known {
			d.State = api.Enrolled
		}
		tr.recordPacket(&boot.Request{MAC: d.MAC, Type: typ}, &d, msg, nil, src, src, 0, now)
	}
	for n := range maxKnownTraces {
		note(n, true, dhcp.Discover, boot.NoAddress)
	}
	for n := range 20_000 { // forged MACs
		note(1<<20+n, false, dhcp.Discover, boot.Unknown)
	}
	if len(tr.machines) != maxKnownTraces+maxUnknownTraces || tr.known.n != maxKnownTraces || tr.unknown.n != maxUnknownTraces {
		t.Fatalf("%d traces, %d known, %d unknown", len(tr.machines), tr.known.n, tr.unknown.n)
	}
	note(1<<20+19_999, true, dhcp.Discover, boot.NoAddress) // one of them becomes known
	if tr.known.n != maxKnownTraces || tr.unknown.n != maxUnknownTraces-1 || tr.machines[at(0)] != nil {
		t.Fatalf("known %d, unknown %d", tr.known.n, tr.unknown.n)
	}
	for i := range 100 { // alternate, so that exchanges are not merged
		note(7, true, []dhcp.MessageType{dhcp.Discover, dhcp.Request}[i%2], boot.NoAddress)
	}
	m := tr.machines[at(7)]
	if len(m.steps) != api.TraceSteps || len(m.steps[0].packet) != api.TracePacket {
		t.Fatalf("%d steps with %d bytes", len(m.steps), len(m.steps[0].packet))
	}
	if s := m.copyExchanges(); s[0].id >= s[len(s)-1].id {
		t.Error("steps are out of order")
	}

	// At one batch per second, a one-minute storm produces at most 60 batches.
	rows := 0
	for range 60 {
		batch, _ := tr.takeBatch(now)
		rows += len(batch)
		now = now.Add(traceBatchInterval)
		for n := range 2000 {
			note(n+100, true, dhcp.Discover, boot.NoAddress)
		}
	}
	if most := 60 * api.TraceBatch; rows == 0 || rows > most {
		t.Errorf("%d rows a minute, at most %d", rows, most)
	}
	// A machine that repeats one request is reported every 15 s.
	quiet := newTraces("b", p, slog.New(slog.DiscardHandler), &counters{})
	tr, rows = quiet, 0
	for range 60 {
		note(1, true, dhcp.Discover, boot.NoAddress)
		batch, _ := tr.takeBatch(now)
		rows += len(batch)
		now = now.Add(time.Second)
	}
	if rows != 4 {
		t.Errorf("an ignored machine was reported %d times in a minute, want 4", rows)
	}
}

// TestTracesAreRetried checks that a failed report is retried with the latest data.
func TestTracesAreRetried(t *testing.T) {
	p := newFakePlane()
	tr := newTraces("b", p, slog.New(slog.DiscardHandler), &counters{})
	now := time.Unix(1e9, 0)
	d := boot.Decision{MAC: dhcp.MAC{2, 1}, State: api.Enrolled, Reason: boot.NoImage}
	q := boot.Request{MAC: d.MAC, Type: dhcp.Discover}
	tr.recordPacket(&q, &d, []byte("one"), nil, netip.AddrPort{}, netip.AddrPort{}, 0, now)
	batch, left := tr.takeBatch(now)
	if len(batch) != 1 || left {
		t.Fatalf("%d, %v", len(batch), left)
	}
	tr.requeue(batch)
	tr.recordPacket(&q, &d, []byte("two"), nil, netip.AddrPort{}, netip.AddrPort{}, 0, now)
	if batch, _ = tr.takeBatch(now); len(batch) != 1 || batch[0].Steps[0].Count != 2 || string(batch[0].Steps[0].Packet) != "two" {
		t.Errorf("%+v", batch)
	}
	if batch, left = tr.takeBatch(now); len(batch) != 0 || left {
		t.Errorf("reported twice: %+v", batch)
	}
}
