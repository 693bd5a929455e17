package booter

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

// Limits and timing of sighting reports.
const (
	sightUnserved = 5 * time.Second // report interval for a machine that is not served
	sightServed   = time.Minute     // report interval for a machine that is served
	sightBatch    = 500
	sightStrange  = 8192 // tracked machines without a boot record
	sightTimeout  = 30 * time.Second
)

// sightings reports boot requests to the control plane in batches. Each machine is
// queued at most once and has at most one report in flight. The packet path never waits
// for a report.
type sightings struct {
	booter  string
	control api.BooterService
	dir     *Directory
	log     *slog.Logger
	tally   *tally

	mu      sync.Mutex
	seen    map[dhcp.MAC]*sighted
	strange int        // entries of seen that had no boot record when added
	queue   []dhcp.MAC // machines to report
	links   interfaceNames
	more    chan struct{}
}

// sighted is the latest observation of a machine.
type sighted struct {
	api.Sighting
	strange  bool
	queued   bool
	inFlight bool
	told     time.Time // time of the last reported sighting
	arch     uint16    // latest architecture, from DHCP or from iPXE
	hasArch  bool
}

func newSightings(booter string, control api.BooterService, dir *Directory, log *slog.Logger, t *tally) *sightings {
	return &sightings{booter: booter, control: control, dir: dir, log: log, tally: t,
		seen: map[dhcp.MAC]*sighted{}, links: interfaceNames{}, more: make(chan struct{}, 1)}
}

// recordPacket records a DHCP request. known is whether the machine has a boot record.
func (s *sightings) packet(p *dhcp.Packet, q *boot.Request, d *boot.Decision, known bool, index int, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.entry(q.MAC, known, now)
	if e == nil {
		return
	}
	if q.HasArch {
		e.arch, e.hasArch = d.Arch, true
	}
	every := sightUnserved
	if d.Serve {
		every = sightServed
	}
	if e.queued || e.Arch == int(d.Arch) && now.Sub(e.told) < every {
		return
	}
	e.At, e.Arch = now, int(d.Arch)
	if u := p.MachineUUID(); u != "" {
		e.UUID = u
	}
	e.Class = clip(p.Get(dhcp.OptClassID), 64)
	e.CircuitID = clip(p.RelaySub(dhcp.RelayCircuitID), 64)
	e.Giaddr, e.Interface = "", s.links.name(index)
	if !p.GIAddr.IsUnspecified() {
		e.Giaddr = p.GIAddr.String()
	}
	s.due(q.MAC, e)
}

// recordIdentity records the UUID and service tag that the first-stage script reports.
func (s *sightings) tag(m dhcp.MAC, rec *api.BootRecord, uuid, serviceTag string, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.entry(m, rec != nil, now)
	if e == nil {
		return
	}
	news := serviceTag != e.ServiceTag || !e.Script || now.Sub(e.told) >= sightUnserved
	if rec != nil && e.At.IsZero() {
		e.Arch = rec.Arch // this run has not seen the machine's DHCP request
	}
	e.At, e.ServiceTag, e.Script = now, serviceTag, true
	if uuid != "" {
		e.UUID = uuid
	}
	if news && !e.queued {
		s.due(m, e)
	}
}

// archOf returns the last observed architecture of a machine, for TFTP and HTTP
// requests. It is more current than the boot record, which is updated only by a report.
func (s *sightings) archOf(m dhcp.MAC) (uint16, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.seen[m]; e != nil {
		return e.arch, e.hasArch
	}
	return 0, false
}

// recordBuildArch records the architecture that a machine's iPXE was built for.
func (s *sightings) built(m dhcp.MAC, known bool, arch uint16, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.entry(m, known, now); e != nil {
		e.arch, e.hasArch = arch, true
	}
}

func (s *sightings) entry(m dhcp.MAC, known bool, now time.Time) *sighted {
	if e := s.seen[m]; e != nil {
		return e
	}
	if !known {
		if s.strange >= sightStrange {
			s.sweep(now)
		}
		if s.strange >= sightStrange {
			s.tally.add(countSightingsDropped)
			return nil
		}
		s.strange++
	}
	e := &sighted{Sighting: api.Sighting{MAC: m.String()}, strange: !known}
	s.seen[m] = e
	return e
}

// evictUnknown removes unknown machines that were reported and have not been seen
// since.
func (s *sightings) sweep(now time.Time) {
	for m, e := range s.seen {
		if e.strange && !e.queued && !e.inFlight && now.Sub(e.told) > sightServed {
			delete(s.seen, m)
			s.strange--
		}
	}
}

func (s *sightings) due(m dhcp.MAC, e *sighted) {
	e.queued = true
	if e.inFlight {
		return // queued again when the current call returns
	}
	s.queue = append(s.queue, m)
	poke(s.more)
}

// run sends reports until ctx is canceled. A failed call is retried with the latest
// data.
func (s *sightings) run(ctx context.Context) error {
	var failed failures
	for {
		macs, batch := s.take()
		if len(batch) == 0 {
			select {
			case <-s.more:
				continue
			case <-ctx.Done():
				return nil
			}
		}
		call, cancel := context.WithTimeout(ctx, sightTimeout)
		records, err := s.control.ReportSightings(call, s.booter, batch)
		cancel()
		s.done(macs, err)
		if err == nil {
			failed = 0
			s.dir.Learn(records)
			s.tally.counts[countSightings].Add(int64(len(batch)))
			continue
		}
		if ctx.Err() != nil {
			return nil
		}
		s.tally.add(countSightingErrors)
		tell, rest := failed.another()
		if tell {
			s.log.Warn("cannot report sightings; retrying", "machines", len(batch), "error", err)
		}
		if !pause(ctx, rest) {
			return nil
		}
	}
}

func (s *sightings) take() (macs []dhcp.MAC, batch []api.Sighting) {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := min(len(s.queue), sightBatch)
	macs = slices.Clone(s.queue[:n])
	s.queue = append(s.queue[:0], s.queue[n:]...)
	for _, m := range macs {
		e := s.seen[m]
		e.queued, e.inFlight = false, true
		batch = append(batch, e.Sighting)
	}
	return macs, batch
}

func (s *sightings) done(macs []dhcp.MAC, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range macs {
		e := s.seen[m]
		e.inFlight = false
		if err == nil {
			e.told = e.At
		}
		if err != nil || e.queued {
			e.queued = false
			s.due(m, e)
		}
	}
}

// seenMACs returns the MACs whose boot requests claimed this UUID.
func (b *Booter) seenMACs(uuid string) []string {
	b.sight.mu.Lock()
	defer b.sight.mu.Unlock()
	var macs []string
	for _, e := range b.sight.seen {
		if uuid != "" && api.SameUUID(e.UUID, uuid) {
			macs = append(macs, e.MAC)
		}
	}
	slices.Sort(macs)
	return macs
}

// sanitizeBytes truncates untrusted bytes to n and replaces all but printable ASCII
// with dots.
func clip(b []byte, n int) string {
	b = b[:min(n, len(b))]
	out := make([]byte, len(b))
	for i, c := range b {
		if c < ' ' || c > '~' {
			c = '.'
		}
		out[i] = c
	}
	return string(out)
}
