package netboot

import (
	"fmt"
	"math"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	dropBooterNICsQuery   = db.Define("boot-records/withdraw", `DELETE FROM boot_records WHERE origin = $1 AND `+unannouncedCondition)
	dropBooterTracesQuery = db.Define("traces/withdraw", `DELETE FROM boot_traces WHERE booter = $1`)
)

// WithdrawReports ends a booter's boot bus sessions, and deletes its traces, its conflicts and the records of the NICs
// that only it vouches for. It returns the numbers of those sessions and NICs.
func WithdrawReports(t *store.Tx, booter string) (sessions int, nics int64, err error) {
	lost, err := booterSessions(t, booter, math.MaxInt64)
	if err != nil {
		return 0, 0, err
	}
	for _, l := range lost {
		if err := EndBusSession(t, l.UUID, fmt.Sprintf("booter %s, which held its connection, was removed", booter)); err != nil {
			return 0, 0, err
		}
	}
	if _, err := t.Exec(dropBooterTracesQuery, booter); err != nil {
		return 0, 0, err
	}
	if err := t.WithdrawBootConflicts(booter); err != nil {
		return 0, 0, err
	}
	nics, err = t.Exec(dropBooterNICsQuery, booter)
	return len(lost), nics, err
}
