package delivery

import (
	"context"
	"time"

	"muster.internal/api"
)

// CheckInTurnForTest exposes checkInTurn to the tests of other packages.
func (q *Poll) CheckInTurnForTest(ctx context.Context, ends time.Time) (a api.LinkResponse, hasUpdate bool, err error) {
	return q.checkInTurn(ctx, ends)
}
