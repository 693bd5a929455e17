package boot

import (
	"math"
	"time"

	"muster.internal/internal/proto/dhcp"
)

// loopLimits says, for each boot stage, how often a machine may be served that stage without reaching
// the next one. Only repetitions within loopWindow of each other count. At the limit, the machine is in
// a boot loop, and is served that stage only once per loopPause. Frequent reboots are not a loop,
// because each boot reaches the next stage. Repeated DISCOVERs are not either, because only downloads
// and ACKs count.
//
// Anyone can send DHCP requests in a machine's name, so an ACK counts only after a
// download of the loader. A Watch is told only about downloads from the machine's own IP address.
var loopLimits = [...]struct {
	stage Stage
	limit uint16
}{
	// The loader is downloaded, but iPXE never requests an address.
	loaderLoop: {Loader, 5},
	// The loader gets an ACK, but never requests the script.
	startLoop: {Start, 5},
	// The script is downloaded, but no image file follows, or the script is downloaded again
	// without a new DHCP exchange.
	scriptLoop: {Script, 8},
}

// These are the indexes of loopLimits and progress.stages.
const (
	loaderLoop = iota
	startLoop
	scriptLoop
)

const (
	loopWindow = time.Hour
	loopPause  = 10 * time.Minute
	maxWatched = 1 << 16 // machines tracked before idle ones are evicted
)

// A Watch detects boot loops by tracking each machine's progress. It never reads the clock, does
// not allocate for known machines, and is not safe for concurrent use.
type Watch struct {
	machines map[dhcp.MAC]*progress
	limit    int // the number of tracked machines at which evictIdle runs
}

// A progress tracks one machine through the boot stages. It resets when the mode or
// image changes.
type progress struct {
	mode   Mode
	image  string // the digest of the image that the machine is to boot
	stages [len(loopLimits)]struct {
		last  int64  // when the stage was last served, in Unix nanoseconds
		count uint16 // how often it was served without progress
	}
	xid       uint32 // transaction ID of the last DHCP exchange counted
	requested bool   // firmware has sent a DHCP request since the last loader was counted
	loaded    bool   // a loader was downloaded since the last ACK was counted
	file      bool   // an image file was requested since the last DHCP exchange
}

// NewWatch returns an empty Watch.
func NewWatch() *Watch { return &Watch{machines: map[dhcp.MAC]*progress{}, limit: maxWatched} }

// Requested records a machine's DHCP boot request, on which the booter has made decision d. Tracking
// starts with the machine's first request that is served. A request from iPXE shows that the loader
// worked. Any request that follows the download of an image file starts a new boot.
func (w *Watch) Requested(d *Decision, now time.Time) {
	c := w.machines[d.MAC]
	if c == nil {
		if !d.Serve {
			return
		}
		if len(w.machines) >= w.limit {
			w.evictIdle(now)
		}
		c = &progress{}
		w.machines[d.MAC] = c
	}
	isFromIPXE := d.Stage == Start
	c.requested = !isFromIPXE
	if isFromIPXE {
		c.stages[loaderLoop].count = 0
	}
	if c.file {
		c.stages[scriptLoop].count = 0
		c.file = false
	}
}

// Fetched records a TFTP or HTTP request, whether or not it was served. A request for a stage shows
// that the earlier stages worked, so their counts start over.
func (w *Watch) Fetched(m dhcp.MAC, s Stage) {
	c := w.machines[m]
	if c == nil {
		return
	}
	switch s {
	case Start:
		c.stages[loaderLoop].count = 0
	case Script:
		c.stages[loaderLoop].count, c.stages[startLoop].count = 0, 0
		c.loaded = false
	case File:
		c.stages[loaderLoop].count, c.stages[startLoop].count = 0, 0
		c.file = true
	}
}

// Served records that a stage was served completely: a loader or script download, or an
// ACK to iPXE. xid is the ACK's transaction ID, or 0 for a download. Served returns the boot
// loop that the machine is now in, or a Loop with Count 0 if it is in none.
func (w *Watch) Served(d *Decision, xid uint32, now time.Time) Loop {
	i := loopIndex(d.Stage)
	if i < 0 || !d.Serve {
		return Loop{}
	}
	c := w.machines[d.MAC]
	switch {
	case c == nil:
		return Loop{}
	case d.Stage == Loader && !c.requested:
		return Loop{} // repeated downloads of a loader after one DHCP request count once
	case d.Stage == Start && !c.loaded:
		return Loop{} // anyone can cause an ACK, so it counts only after a download of the loader
	case xid != 0 && xid == c.xid:
		return Loop{} // the request was retransmitted
	}

	if image := digestOf(d); c.mode != d.Mode || c.image != image {
		*c = progress{mode: d.Mode, image: image}
	}
	c.xid = xid
	c.loaded = d.Stage == Loader
	if d.Stage == Loader {
		c.requested = false
	}
	if d.Stage == Script && d.BootsDisk() {
		c.file = true // a boot from disk requests no image file, so its script completes the boot
	}

	r := &c.stages[i]
	if now.UnixNano()-r.last > int64(loopWindow) {
		r.count = 0
	}
	if r.count < math.MaxUint16 {
		r.count++
	}
	r.last = now.UnixNano()
	return c.loop(now)
}

// Loop returns the machine's current loop for this mode and image, with Count 0 if
// there is none.
func (w *Watch) Loop(m dhcp.MAC, mode Mode, image string, now time.Time) Loop {
	c := w.machines[m]
	if c == nil || c.mode != mode || c.image != image {
		return Loop{}
	}
	return c.loop(now)
}

// loop returns the Loop for the first stage whose count has reached its limit in loopLimits, and that was
// last served less than loopPause ago. It returns the zero Loop if there is no such stage.
func (c *progress) loop(now time.Time) Loop {
	for i := range c.stages {
		r := &c.stages[i]
		if until := time.Unix(0, r.last).Add(loopPause); r.count >= loopLimits[i].limit && now.Before(until) {
			return Loop{Stage: loopLimits[i].stage, Count: int(r.count), Until: until}
		}
	}
	return Loop{}
}

// All returns the machines that are currently in a loop.
func (w *Watch) All(now time.Time) map[dhcp.MAC]Loop {
	all := map[dhcp.MAC]Loop{}
	for m, c := range w.machines {
		if l := c.loop(now); l.Count > 0 {
			all[m] = l
		}
	}
	return all
}

// evictIdle removes machines that have not been served recently. It raises w.limit if
// few were removed, so that not every new machine triggers a full scan.
func (w *Watch) evictIdle(now time.Time) {
	for m, c := range w.machines {
		lastServed := max(c.stages[loaderLoop].last, c.stages[startLoop].last, c.stages[scriptLoop].last)
		if now.UnixNano()-lastServed > int64(loopPause) {
			delete(w.machines, m)
		}
	}
	w.limit = max(maxWatched, 2*len(w.machines))
}

// loopIndex returns the index of stage s in loopLimits, or -1 if that stage cannot loop.
func loopIndex(s Stage) int {
	for i := range loopLimits {
		if loopLimits[i].stage == s {
			return i
		}
	}
	return -1
}

// digestOf returns the digest of the decision's image, or "" if it has none.
func digestOf(d *Decision) string {
	if d.Image == nil {
		return ""
	}
	return d.Image.Digest
}
