package replicas

import (
	"context"
	"time"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/presence"
)

// lagReportLifetime is how long a replica that was behind, and has not reported since, counts as behind
// rather than gone. Its reports wait like its other writes.
const lagReportLifetime = time.Minute

var lagQuery = db.Define("replicas/lag", `
SELECT host, last_seen, clock_offset_ms, lag FROM replicas WHERE replica_id <> $1 AND lag <> '' AND NOT stopped AND last_seen > $2`)

// LoadLag reads how the other replicas are behind. Their agents' reports are late for this one too.
func (s *Service) LoadLag(ctx context.Context) error {
	since := s.Now().Add(-s.set.clockOffset() - lagReportLifetime)
	reports, err := db.Load(ctx, s.Read, "reading the replicas' lag", func(tx *db.ReadTx) ([]presence.Report, error) {
		return db.Collect(tx, lagQuery, []any{s.set.id, since}, scanLag)
	})
	if err == nil {
		s.Presence.Lag.SetReported(s.Now(), reports)
	}
	return err
}

// scanLag returns a report with times by its replica's own clock.
func scanLag(scan db.Scan) (r presence.Report, err error) {
	var host string
	var offsetMillis int64
	err = scan(&host, &r.At, &offsetMillis, db.JSON(&r.Periods))
	r.At = r.At.Add(time.Duration(offsetMillis) * time.Millisecond)
	for i := range r.Periods {
		r.Periods[i].Replica = host
	}
	return r, err
}
