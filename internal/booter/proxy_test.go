package booter

import (
	"net/netip"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/testbed"
)

// TestObservedLeasesSurviveRestart checks that the site DHCP server's leases are
// remembered across a restart, because the booter does not see renewals. A reassigned
// address belongs only to its new machine.
func TestObservedLeasesSurviveRestart(t *testing.T) {
	t.Parallel()
	p := newFakePlane()
	ref := p.addImage("node-1", "kernel", "initrd")
	for n := range 2 {
		p.set(func() api.BootRecord { r := enrolledRecord(n+1, ref); r.Address = ""; return r }())
	}
	cfg := loopbackConfig(t, p)
	cfg.Proxy = true
	lease := func(b *Booter, n int, a string) {
		f := newFirmware(t, b, mac(n), 7)
		q := f.message(dhcp.Request)
		q.Set(dhcp.OptServerID, []byte{192, 0, 2, 1})
		v := netip.MustParseAddr(a).As4()
		q.Set(dhcp.OptRequestedIP, v[:])
		f.ask(q, 10*time.Millisecond) // the site's server answers
		testbed.WaitFor(t, a+" is known", func() bool { r, _ := b.dir.Record(mac(n)); return r.Address == a })
	}
	b, stop := run(t, cfg)
	testbed.WaitFor(t, "records are known", func() bool { _, ok := b.dir.Record(mac(2)); return ok })
	lease(b, 1, "192.0.2.77")
	lease(b, 2, "192.0.2.78")
	testbed.WaitFor(t, "both leases are cached", func() bool {
		d := newDirectory()
		d.proxy = true
		return loadCache(b.cacheFile(), d) == nil && len(d.leasedAddresses()) == 2
	})
	stop()
	b, _ = run(t, cfg)
	testbed.WaitFor(t, "both are known again", func() bool {
		one, _ := b.dir.Record(mac(1))
		two, _ := b.dir.Record(mac(2))
		return one.Address == "192.0.2.77" && two.Address == "192.0.2.78"
	})
	lease(b, 2, "192.0.2.77")
	if r, _ := b.dir.Record(mac(1)); r.Address != "" {
		t.Errorf("two machines have %s", r.Address)
	}
}
