package delivery

import (
	"context"
	"time"

	"muster.internal/api"
)

// CheckInTurnForTest is Check in the fleet's queue, for a poll that lasts until ends.
func (q *Poll) CheckInTurnForTest(ctx context.Context, ends time.Time) (a api.LinkResponse, hasUpdate bool, err error) {
	return q.checkInTurn(ctx, ends)
}
