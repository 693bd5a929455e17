package boot

import (
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
)

// A bootDriver feeds a Watch with one machine's boots, as a booter would.
type bootDriver struct {
	t   *testing.T
	w   *Watch
	now time.Time
	rec *api.BootRecord
	xid uint32
}

func newBootDriver(t *testing.T) *bootDriver {
	return &bootDriver{t: t, w: NewWatch(), now: now, rec: rec(api.Enrolled)}
}

func (r *bootDriver) decide(q Request) Decision {
	e := env(linuxImage("enroll-1", "a"), linuxImage("node-1", "b"), linuxImage("node-2", "c"))
	e.Now = r.now
	e.Loop = r.w.Loop
	return Decide(q, NewMachine(r.rec), NewPolicy(policy()), e)
}

// dhcpExchange runs a DHCP exchange with repeated DISCOVERs and reports whether it was
// answered.
func (r *bootDriver) dhcpExchange(ipxe bool) bool {
	r.xid++
	q := discover(7)
	q.IPXE = ipxe
	for range 4 {
		d := r.decide(q)
		r.w.Requested(&d, r.now)
		if !d.Serve {
			return false
		}
	}
	q.Type = dhcp.Request
	for range 2 {
		d := r.decide(q)
		r.w.Requested(&d, r.now)
		if d.Stage == Start {
			r.w.Served(&d, r.xid, r.now)
		}
	}
	return true
}

func (r *bootDriver) fetch(via Via, s Stage) bool {
	if via == HTTP {
		r.w.Fetched(mac, s)
	}
	d := r.decide(Request{Via: via, MAC: mac, Want: s})
	if d.Serve {
		r.w.Served(&d, 0, r.now)
	}
	return d.Serve
}

// boot boots up to the given stage and reports whether every request was served.
func (r *bootDriver) boot(upTo Stage) bool {
	r.t.Helper()
	ok := r.dhcpExchange(false) && r.fetch(TFTP, Loader)
	if upTo >= Start {
		ok = ok && r.dhcpExchange(true)
	}
	if upTo >= Script {
		ok = ok && r.fetch(HTTP, Start) && r.fetch(HTTP, Script)
	}
	if upTo >= File {
		ok = ok && r.fetch(HTTP, File)
	}
	return ok
}

func (r *bootDriver) boots(n int, upTo Stage, each time.Duration) (served int) {
	for range n {
		if r.boot(upTo) {
			served++
		}
		r.now = r.now.Add(each)
	}
	return served
}

func TestLoops(t *testing.T) {
	tests := []struct {
		name   string
		upTo   Stage
		served int // out of 20 boots, a minute apart
	}{
		{"a machine that restarts often", File, 20},
		{"a loader that hangs", Loader, 6}, // five, and one more after the pause
		{"an iPXE that fetches no script", Start, 6},
		{"a script that fails to boot", Script, 9},
	}
	for _, tt := range tests {
		r := newBootDriver(t)
		if got := r.boots(20, tt.upTo, time.Minute); got != tt.served {
			t.Errorf("%s: %d of 20 boots were served, want %d", tt.name, got, tt.served)
		}
	}
}

func TestLoopIsReported(t *testing.T) {
	r := newBootDriver(t)
	r.boots(6, Loader, time.Minute)
	q := discover(7)
	d := r.decide(q)
	if d.Serve || d.Reason != Looping || d.Rule != RuleLoop || d.Loop.Stage != Loader || d.Loop.Count != 5 || len(r.w.All(r.now)) != 1 {
		t.Fatalf("%+v", d)
	}
	t.Log(d.Why())
	// Renewals and image downloads are still served.
	q.Type, q.Class, q.Claimed = dhcp.Request, dhcp.OtherClass, d.Address.Addr()
	if d := r.decide(q); !d.Serve || d.Stage != Address {
		t.Errorf("a renewal: %s", d.Why())
	}
	if d := r.decide(Request{Via: HTTP, MAC: mac, Want: File}); !d.Serve {
		t.Errorf("a file: %s", d.Why())
	}
	// A different image resets the loop.
	r.rec.AssignedImage = &api.ImageRef{Name: "node-2", Digest: digest("c")}
	if !r.boot(Loader) {
		t.Error("the old image's loop blocks a new image")
	}
}

// A failing kernel returns iPXE to the script without a new DHCP exchange. That is a
// loop even though image files are fetched.
func TestScriptLoop(t *testing.T) {
	r := newBootDriver(t)
	r.dhcpExchange(true)
	n := 0
	for range 30 {
		if r.fetch(HTTP, Start) && r.fetch(HTTP, Script) && r.fetch(HTTP, File) {
			n++
		}
		r.now = r.now.Add(10 * time.Second)
	}
	if n != 8 {
		t.Errorf("served %d times", n)
	}
}

// Repeated downloads within one DHCP exchange are not a loop.
func TestRepeatedDownloadsAreNotALoop(t *testing.T) {
	r := newBootDriver(t)
	r.dhcpExchange(false)
	for range 100 {
		if !r.fetch(TFTP, Loader) {
			t.Fatal("refused")
		}
	}
}

func TestWatchEvictsIdle(t *testing.T) {
	w := NewWatch()
	d := Decision{Serve: true, Stage: Loader}
	for i := range maxWatched + 5 {
		d.MAC = dhcp.MAC{2, 0, byte(i >> 24), byte(i >> 16), byte(i >> 8), byte(i)}
		w.Requested(&d, now.Add(time.Duration(i)*time.Second))
	}
	if n := len(w.machines); n > maxWatched {
		t.Errorf("%d machines are tracked", n)
	}
	n := testing.AllocsPerRun(100, func() { w.Requested(&d, now); w.Served(&d, 0, now) })
	if n != 0 {
		t.Errorf("%v allocations", n)
	}
}

// If all tracked machines are active, none can be evicted, and new machines must not
// each trigger a full scan.
func TestWatchOfManyMachines(t *testing.T) {
	w := NewWatch()
	d := Decision{Serve: true, Stage: Loader}
	boot := func(i int, now time.Time) {
		d.MAC = dhcp.MAC{2, 0, byte(i >> 24), byte(i >> 16), byte(i >> 8), byte(i)}
		w.Requested(&d, now)
		w.Served(&d, 0, now)
	}
	const many = maxWatched + 10
	for i := range many {
		boot(i, now)
	}
	if n := len(w.machines); n != many {
		t.Errorf("%d of %d machines are tracked", n, many)
	}
	if w.limit < 2*maxWatched {
		t.Errorf("limit is %d, so every new machine triggers a full scan", w.limit)
	}
	for i := many; i <= 2*maxWatched; i++ {
		boot(i, now.Add(2*loopPause))
	}
	if n := len(w.machines); n > maxWatched {
		t.Errorf("%d machines are tracked after going idle", n)
	}
}

// Anyone can send DHCP requests in a machine's name, so those alone are never a loop.
func TestForgedDHCPIsNotALoop(t *testing.T) {
	r := newBootDriver(t)
	for _, upTo := range []Stage{Loader, File} {
		r.boot(upTo)
		for i := range 50 {
			if !r.dhcpExchange(i%3 != 0) {
				t.Fatalf("request %d is not answered", i)
			}
		}
	}
}
