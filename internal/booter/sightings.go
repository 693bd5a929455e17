package booter

import (
	"context"
	"log/slog"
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
	unservedSightingInterval = 5 * time.Second // report interval for a machine that is not served
	servedSightingInterval   = time.Minute     // report interval for a machine that is served
	sightingBatchSize        = 500
	maxUnknownSightings      = 8192 // tracked machines without a boot record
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
	more    chan struct{}
}

// sighted is the latest observation of a machine.
type sighted struct {
	api.Sighting
	unknown    bool
	queued     bool
	inFlight   bool
	reportedAt time.Time // time of the last reported sighting
	arch       uint16    // latest architecture, from DHCP or from iPXE
	hasArch    bool
	quirks     boot.Quirks // of the latest DHCP request
}

func newSightings(booter string, control api.BooterService, dir *Directory, log *slog.Logger, t *counters) *sightings {
	return &sightings{booter: booter, control: control, dir: dir, log: log, counters: t,
		seen: map[dhcp.MAC]*sighted{}, more: make(chan struct{}, 1)}
}

// recordPacket records a DHCP request. known is whether the machine has a boot record.
func (s *sightings) recordPacket(p *dhcp.Packet, q *boot.Request, d *boot.Decision, known bool, index int, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.entryFor(q.MAC, known, now)
	if e == nil {
		return
	}
	if e.quirks = d.Quirks; d.HasArch {
		e.arch, e.hasArch = d.Arch, true
	}
	every := unservedSightingInterval
	if d.Serve {
		every = servedSightingInterval
	}
	if e.Interface == "" { // a packet can arrive on a new interface before its name is known
		if e.Interface = s.links.name(index); e.Interface != "" {
			every = 0
		}
	}
	if e.queued || e.Arch == int(d.Arch) && now.Sub(e.reportedAt) < every {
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

// recordIdentity records the UUID and service tag that the first-stage script reports.
func (s *sightings) recordIdentity(m dhcp.MAC, rec *api.BootRecord, uuid, serviceTag string, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.entryFor(m, rec != nil, now)
	if e == nil {
		return
	}
	changed := serviceTag != e.ServiceTag || !e.Script || now.Sub(e.reportedAt) >= unservedSightingInterval
	if rec != nil && e.At.IsZero() {
		e.Arch = rec.Arch // this process has not seen the machine's DHCP request
	}
	e.At, e.ServiceTag, e.Script = now, serviceTag, true
	if uuid != "" {
		e.UUID = uuid
	}
	if changed && !e.queued {
		s.markDue(m, e)
	}
}

// firmwareOf returns the last observed architecture and quirks of a machine, for TFTP and
// HTTP requests. It is more current than the boot record, which is updated only by a report.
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

func (s *sightings) entryFor(m dhcp.MAC, known bool, now time.Time) *sighted {
	if e := s.seen[m]; e != nil {
		return e
	}
	if !known {
		if s.unknown >= maxUnknownSightings {
			s.evictUnknown(now)
		}
		if s.unknown >= maxUnknownSightings {
			s.counters.add(countSightingsDropped)
			return nil
		}
		s.unknown++
	}
	e := &sighted{Sighting: api.Sighting{MAC: m.String()}, unknown: !known}
	s.seen[m] = e
	return e
}

// evictUnknown stops tracking machines without a boot record that were reported and
// have not been seen since.
func (s *sightings) evictUnknown(now time.Time) {
	for m, e := range s.seen {
		if e.unknown && !e.queued && !e.inFlight && now.Sub(e.reportedAt) > servedSightingInterval {
			delete(s.seen, m)
			s.unknown--
		}
	}
}

func (s *sightings) markDue(m dhcp.MAC, e *sighted) {
	e.queued = true
	if e.inFlight {
		return // queued again when the current call returns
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
		s.finishBatch(macs, err)
		if err == nil {
			failed = 0
			s.dir.Learn(records)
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

func (s *sightings) finishBatch(macs []dhcp.MAC, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range macs {
		e := s.seen[m]
		e.inFlight = false
		if err == nil {
			e.reportedAt = e.At
		}
		if err != nil || e.queued {
			e.queued = false
			s.markDue(m, e)
		}
	}
}

// seenMACs returns the MACs whose boot requests carried this UUID.
func (b *Booter) seenMACs(uuid string) []string {
	b.sightings.mu.Lock()
	defer b.sightings.mu.Unlock()
	var macs []string
	swapped := api.SwapUUID(uuid) // api.SameUUID would allocate this for every sighting
	for _, e := range b.sightings.seen {
		if uuid != "" && (e.UUID == uuid || e.UUID == swapped) {
			macs = append(macs, e.MAC)
		}
	}
	slices.Sort(macs)
	return macs
}
