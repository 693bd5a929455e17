package booter

import (
	"cmp"
	"context"
	"hash/maphash"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

// A counterID identifies one of the booter's counters.
type counterID int

const (
	countOffers counterID = iota
	countAcks
	countRenewals
	countFrames
	countFrameErrors
	countLoops
	countForeignAnswers
	countServersUnlisted
	countSendErrors
	countTransfers
	countTransfersDone
	countTransfersAborted
	countTransfersClientError
	countTransfersLost
	countTransfersBusy
	countTransfersDoubled
	countOtherAddress
	countLoaders
	countStarts
	countScripts
	countSecretsRefused
	countFiles
	countRenderErrors
	countSightings
	countSightingsDropped
	countSightingErrors
	countFeedErrors
	countTraces
	countTraceErrors
	countLogsSuppressed
	countEnd
)

var countNames = [countEnd]string{"dhcp_offers", "dhcp_acks", "dhcp_renewals", "dhcp_frames", "dhcp_frame_errors", "boot_loops",
	"dhcp_foreign_answers", "dhcp_servers_unlisted", "dhcp_send_errors",
	"tftp_transfers", "tftp_done", "tftp_aborted", "tftp_client_errors", "tftp_lost", "tftp_busy", "tftp_doubled", "other_address_requests",
	"http_loaders", "http_starts", "http_scripts", "http_secrets_refused", "http_files", "render_errors",
	"sightings", "sightings_dropped", "sighting_errors", "feed_errors", "traces", "trace_errors", "logs_suppressed"}

// maxReasons is an upper bound for the values of boot.Reason.
const maxReasons = 64

// counters counts events without locking or allocating.
type counters struct {
	counts [countEnd]atomic.Int64
	silent [3][maxReasons]atomic.Int64 // requests that were not served, by boot.Via and boot.Reason
}

func (t *counters) add(c counterID) { t.counts[c].Add(1) }

// snapshot returns the counts that are not zero, by name.
func (t *counters) snapshot() map[string]int64 {
	out := map[string]int64{}
	for i, name := range countNames {
		if n := t.counts[i].Load(); n > 0 {
			out[name] = n
		}
	}
	for v, prefix := range []string{"dhcp_silent_", "tftp_refused_", "http_refused_"} {
		for _, r := range boot.Reasons() {
			if n := t.silent[v][r].Load(); n > 0 {
				out[prefix+r.String()] = n
			}
		}
	}
	return out
}

// Rate limits for logging unserved requests, so that forged MACs cannot fill the disk.
const (
	denialLogInterval = time.Minute
	logBurst          = 50
	logRate           = 20 // lines per second
	maxDenialKeys     = 8192
)

// A denialKey identifies the log lines that count as repetitions of each other.
type denialKey struct {
	mac     dhcp.MAC
	reason  boot.Reason
	via     boot.Via
	subject uint64 // hash of whatever else distinguishes a line
}

// A denialLog logs why machines are not served, at most once a minute per machine and
// reason.
type denialLog struct {
	log      *slog.Logger
	counters *counters

	mu         sync.Mutex
	lastLogged map[denialKey]time.Time
	limiter    logLimiter
}

// logLimiter is a token bucket that limits the total rate of log lines, regardless of
// their content. It holds logBurst tokens and refills at logRate.
type logLimiter struct {
	tokens float64
	filled time.Time
}

func newLogLimiter() logLimiter { return logLimiter{tokens: logBurst} }

// allow reports whether one more line may be logged now.
func (p *logLimiter) allow(now time.Time) bool {
	p.tokens = min(logBurst, p.tokens+logRate*max(0, now.Sub(p.filled).Seconds()))
	p.filled = now
	if p.tokens < 1 {
		return false
	}
	p.tokens--
	return true
}

func newDenialLog(log *slog.Logger, t *counters) *denialLog {
	return &denialLog{log: log, counters: t, lastLogged: map[denialKey]time.Time{}, limiter: newLogLimiter()}
}

// record counts an unserved request and logs it unless it was logged recently.
func (s *denialLog) record(via boot.Via, d *boot.Decision, now time.Time) {
	s.counters.silent[via][d.Reason].Add(1)
	if !s.shouldLog(denialKey{mac: d.MAC, reason: d.Reason, via: via}, now) {
		return
	}
	level := slog.LevelInfo
	if d.Reason == boot.Declined { // another host is using the machine's address
		level = slog.LevelWarn
	}
	s.log.Log(context.Background(), level, "not served", "mac", d.MAC.String(), "via", via.String(),
		"reason", d.Reason.String(), "rule", string(d.Rule), "quirks", d.Quirks.String(), "why", d.Why())
}

var subjectSeed = maphash.MakeSeed()

// hashSubject returns a value for denialKey.subject. A hash keeps the key small, whatever a client sends.
func hashSubject(from netip.Addr, file, detail string) uint64 {
	return maphash.Comparable(subjectSeed, struct {
		from         netip.Addr
		file, detail string
	}{from, file, detail})
}

// recordFrom is like record, for a request that is invalid or did not come from the
// machine's address. A request counts as a repetition, and is not logged again, only if its source
// address, file and d.Detail are also the same.
func (s *denialLog) recordFrom(via boot.Via, d *boot.Decision, from netip.Addr, file string, fromMachine bool, now time.Time) {
	s.counters.silent[via][d.Reason].Add(1)
	if !s.shouldLog(denialKey{d.MAC, d.Reason, via, hashSubject(from, file, d.Detail)}, now) {
		return
	}
	var attrs []any
	why := d.Why()
	if d.MAC != (dhcp.MAC{}) {
		attrs = append(attrs, "mac", d.MAC.String())
		if !fromMachine {
			why = "the request did not come from this machine's address; " + why
		}
	}
	attrs = append(attrs, "via", via.String(), "from", from.String())
	if file != "" {
		attrs = append(attrs, "file", file)
	}
	s.log.Info("not served", append(attrs, "reason", d.Reason.String(), "rule", string(d.Rule), "why", why)...)
}

// recordTransfer logs a transfer that its client did not complete.
func (s *denialLog) recordTransfer(q *fileRequest, outcome, detail string, sent int64) {
	if s.shouldLog(denialKey{q.mac, boot.Served, q.via, hashSubject(q.src.Addr(), q.asked, outcome)}, q.b.now()) {
		s.log.Info("transfer failed", "mac", q.mac.String(), "via", q.via.String(), "from", q.src.Addr().String(), "file", q.asked,
			"outcome", outcome, "bytes", sent, "why", cmp.Or(detail, "the client closed the connection or stopped reading"))
	}
}

// shouldLog reports whether a line with key k may be logged now, and if so records that it was.
func (s *denialLog) shouldLog(k denialKey, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if t, ok := s.lastLogged[k]; ok && now.Sub(t) < denialLogInterval {
		return false
	}
	if !s.limiter.allow(now) {
		s.counters.add(countLogsSuppressed)
		return false
	}
	if len(s.lastLogged) >= maxDenialKeys {
		for k, t := range s.lastLogged {
			if now.Sub(t) >= denialLogInterval {
				delete(s.lastLogged, k)
			}
		}
		if len(s.lastLogged) >= maxDenialKeys {
			clear(s.lastLogged)
		}
	}
	s.lastLogged[k] = now
	return true
}
