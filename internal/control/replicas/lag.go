package replicas

import (
	"context"
	"time"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/presence"
)

// lagReportLifetime is how long a replica's report that it is overloaded stays valid. Such a replica's
// next report is delayed like its other writes, so its silence does not yet mean that it is gone.
const lagReportLifetime = time.Minute

var lagQuery = db.Define("replicas/lag", `
SELECT host, last_seen, clock_offset_ms, lag FROM replicas WHERE replica_id <> $1 AND lag <> '' AND NOT stopped AND last_seen > $2`)

// LoadLag reads the periods in which the other replicas were too overloaded to keep up with their agents.
// This replica must allow for those periods when it judges whether a node is silent, because the reports
// of agents that are connected to an overloaded replica reach the database late.
func (s *Service) LoadLag(ctx context.Context) error {
	since := s.Now().Add(-s.set.clockOffset() - lagReportLifetime)
	reports, err := db.Load(ctx, s.Read, "reading the replicas' lag", func(tx *db.ReadTx) ([]presence.Report, error) {
		return db.Collect(tx, lagQuery, []any{s.set.id, since}, scanLag)
	})
	if err != nil {
		return err
	}
	s.Presence.Lag.SetReported(s.Now(), reports)
	return nil
}

// scanLag reads one replica's report of when it was overloaded. It converts the report's time from the
// database server's clock to that replica's own clock, which the times in r.Periods already use.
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
