package booter

import (
	"context"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/sys/ctxtime"
)

// Limits and timing for reporting boot requests (sightings) to the control plane.
const (
	unservedSightingInterval = 5 * time.Second // least time between reports of a machine that gets no answer
	servedSightingInterval   = time.Minute     // the same for a machine whose DHCP requests are answered
	sightingBatchSize        = 500
	maxUnknownSightings      = 8192 // limits the tracked machines that have no boot record
	sightingTimeout          = 30 * time.Second
)

// sightings reports boot requests to the control plane in batches. Each machine is
// queued at most once and has at most one report in flight. The packet path never waits
// for a report.
type sightings struct {
	booter   string
	control  api.BooterService
	dir      *Directory
	log      *slog.Logger
	counters *counters

	mu      sync.Mutex
	seen    map[dhcp.MAC]*sighted
	unknown int        // entries of seen that had no boot record when added
	queue   []dhcp.MAC // machines to report
	links   interfaceNames
	more    chan struct{} // signaled when a machine is queued
}

// sighted is the latest observation of a machine.
type sighted struct {
	api.Sighting
	unknown    bool      // the machine had no boot record when it was first seen
	queued     bool      // a report is due
	inFlight   bool      // a report is being sent
	reportedAt time.Time // Sighting.At of the last report that was delivered
	arch       uint16    // latest architecture, from DHCP or from iPXE
	hasArch    bool
	quirks     boot.Quirks // the firmware quirks that matched the latest DHCP request
}

func newSightings(booter string, control api.BooterService, dir *Directory, log *slog.Logger, t *counters) *sightings {
	return &sightings{booter: booter, control: control, dir: dir, log: log, counters: t,
		seen: map[dhcp.MAC]*sighted{}, more: make(chan struct{}, 1)}
}

// recordPacket records a DHCP request, and queues a report to the control plane unless the machine was
// recently reported with the same architecture. q is the boot request in packet p, and d is the booter's
// decision on it. hasRecord says whether the machine has a boot record, and index identifies the network
// interface on which the packet arrived.
func (s *sightings) recordPacket(p *dhcp.Packet, q *boot.Request, d *boot.Decision, hasRecord bool, index int, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.entryFor(q.MAC, hasRecord, now)
	if e == nil {
		return
	}
	e.quirks = d.Quirks
	if d.HasArch {
		e.arch, e.hasArch = d.Arch, true
	}
	interval := unservedSightingInterval
	if d.Serve {
		interval = servedSightingInterval
	}
	// A packet can arrive on a new interface before the booter knows that interface's name. Report
	// the machine again as soon as the name is known.
	if e.Interface == "" {
		e.Interface = s.links.name(index)
		if e.Interface != "" {
			interval = 0
		}
	}
	if e.queued || e.Arch == int(d.Arch) && now.Sub(e.reportedAt) < interval {
		return
	}

	e.At, e.Arch = now, int(d.Arch)
	if u := p.MachineUUID(); u != "" {
		e.UUID = u
	}
	e.Class = display.ASCII(p.Get(dhcp.OptClassID), 64, '.')
	e.CircuitID = display.ASCII(p.RelaySub(dhcp.RelayCircuitID), 64, '.')
	e.Giaddr, e.Interface = "", s.links.name(index)
	if !p.GIAddr.IsUnspecified() {
		e.Giaddr = p.GIAddr.String()
	}
	s.markDue(q.MAC, e)
}

// recordIdentity records the UUID and service tag that a machine sends when it runs its first iPXE
// script. It queues a report unless a recent one had the same service tag. rec is the machine's boot
// record, or nil.
func (s *sightings) recordIdentity(m dhcp.MAC, rec *api.BootRecord, uuid, serviceTag string, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.entryFor(m, rec != nil, now)
	if e == nil {
		return
	}
	isDue := serviceTag != e.ServiceTag || !e.Script || now.Sub(e.reportedAt) >= unservedSightingInterval
	if rec != nil && e.At.IsZero() {
		e.Arch = rec.Arch // this process has not seen the machine's DHCP request
	}
	e.At = now
	e.ServiceTag = serviceTag
	e.Script = true
	if uuid != "" {
		e.UUID = uuid
	}
	if isDue && !e.queued {
		s.markDue(m, e)
	}
}

// recordDecline queues a report that a machine has found an address in use by another device, if that is the
// address in the machine's boot record rec.
func (s *sightings) recordDecline(m dhcp.MAC, rec *api.BootRecord, declined netip.Addr, now time.Time) {
	if declined.String() != rec.Address {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.entryFor(m, true, now)
	if e.At.IsZero() {
		e.Arch = rec.Arch // this process has not seen the machine's DHCP request
	}
	e.At, e.Declined = now, rec.Address
	if !e.queued {
		s.markDue(m, e)
	}
}

// firmwareOf returns the last observed architecture and quirks of a machine, for TFTP and
// HTTP requests. These values are more current than the machine's boot record, which changes only
// after the booter has reported them to the control plane.
func (s *sightings) firmwareOf(m dhcp.MAC) (arch uint16, hasArch bool, quirks boot.Quirks) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.seen[m]; e != nil {
		return e.arch, e.hasArch, e.quirks
	}
	return 0, false, boot.Quirks{}
}

// recordBuildArch records the architecture that a machine's iPXE was built for.
func (s *sightings) recordBuildArch(m dhcp.MAC, known bool, arch uint16, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.entryFor(m, known, now); e != nil {
		e.arch, e.hasArch = arch, true
	}
}

// entryFor returns a machine's entry in s.seen, and creates it if necessary. hasRecord says whether the
// machine has a boot record. If it has none, and too many such machines are tracked already, the result
// is nil. The caller holds s.mu.
func (s *sightings) entryFor(m dhcp.MAC, hasRecord bool, now time.Time) *sighted {
	if e := s.seen[m]; e != nil {
		return e
	}
	if !hasRecord {
		if s.unknown >= maxUnknownSightings {
			s.evictUnknown(now)
		}
		if s.unknown >= maxUnknownSightings {
			s.counters.add(countSightingsDropped)
			return nil
		}
		s.unknown++
	}
	e := &sighted{Sighting: api.Sighting{MAC: m.String()}, unknown: !hasRecord}
	s.seen[m] = e
	return e
}

// evictUnknown stops tracking each machine without a boot record that has no report pending, and
// whose last reported request is older than servedSightingInterval. The caller holds s.mu.
func (s *sightings) evictUnknown(now time.Time) {
	for m, e := range s.seen {
		isReported := !e.queued && !e.inFlight
		if e.unknown && isReported && now.Sub(e.reportedAt) > servedSightingInterval {
			delete(s.seen, m)
			s.unknown--
		}
	}
}

// markDue queues a report of machine m, whose entry is e. The caller holds s.mu.
func (s *sightings) markDue(m dhcp.MAC, e *sighted) {
	e.queued = true
	if e.inFlight {
		return // finishBatch queues the machine when the report in flight ends
	}
	s.queue = append(s.queue, m)
	trySignal(s.more)
}

// run sends reports until ctx is canceled. A failed call is retried with the latest
// data.
func (s *sightings) run(ctx context.Context) error {
	var failed failures
	for {
		macs, batch := s.takeBatch()
		if len(batch) == 0 {
			select {
			case <-s.more:
				continue
			case <-ctx.Done():
				return nil
			}
		}
		call, cancel := context.WithTimeout(ctx, sightingTimeout)
		records, err := s.control.ReportSightings(call, s.booter, batch)
		cancel()
		s.finishBatch(macs, err == nil)
		if err == nil {
			failed = 0
			s.dir.Learn(records) // the control plane answers with boot records
			s.counters.counts[countSightings].Add(int64(len(batch)))
			continue
		}
		if ctx.Err() != nil {
			return nil
		}
		s.counters.add(countSightingErrors)
		shouldLog, delay := failed.record()
		if shouldLog {
			s.log.Warn("cannot report boot requests to the control plane; retrying", "machines", len(batch), "error", err)
		}
		if ctxtime.Sleep(ctx, delay) != nil {
			return nil
		}
	}
}

// takeBatch removes up to sightingBatchSize machines from the queue, marks them as in flight, and
// returns them with their sightings.
func (s *sightings) takeBatch() (macs []dhcp.MAC, batch []api.Sighting) {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := min(len(s.queue), sightingBatchSize)
	macs = slices.Clone(s.queue[:n])
	s.queue = append(s.queue[:0], s.queue[n:]...)
	for _, m := range macs {
		e := s.seen[m]
		e.queued, e.inFlight = false, true
		batch = append(batch, e.Sighting)
	}
	return macs, batch
}

// finishBatch ends the report of a batch. It queues a machine again if the report was not delivered,
// or if a new report of that machine became due while the batch was being sent.
func (s *sightings) finishBatch(macs []dhcp.MAC, delivered bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range macs {
		e := s.seen[m]
		e.inFlight = false
		if delivered {
			e.reportedAt = e.At
		}
		if !delivered || e.queued {
			s.markDue(m, e)
		} else {
			e.Declined = ""
		}
	}
}

// seenMACs returns the MACs whose boot requests carried this UUID.
func (b *Booter) seenMACs(uuid string) []string {
	b.sightings.mu.Lock()
	defer b.sightings.mu.Unlock()
	var macs []string
	// Firmware may send the UUID in another byte order. The swapped UUID is computed once here, because
	// api.SameUUID would allocate it anew for every comparison.
	swapped := api.SwapUUID(uuid)
	for _, e := range b.sightings.seen {
		if uuid != "" && (e.UUID == uuid || e.UUID == swapped) {
			macs = append(macs, e.MAC)
		}
	}
	slices.Sort(macs)
	return macs
}
