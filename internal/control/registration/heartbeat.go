package registration

import (
	"context"
	"math/rand/v2"
	"time"

	"muster.internal/api"
)

// Heartbeat records that a machine is alive. It needs no SQL: the key is cached, and
// last-seen times are written in batches.
func (op Operations) Heartbeat(_ context.Context, _ api.Heartbeat) (api.HeartbeatReply, error) {
	op.RecordHeartbeat(op.Now(), op.by.ServerUUID)
	return api.HeartbeatReply{NextSeconds: op.NextHeartbeatSeconds()}, nil
}

// NextHeartbeatSeconds returns the heartbeat interval with jitter, to spread out
// machines that started together.
func (s *Service) NextHeartbeatSeconds() int {
	interval := int64(s.heartbeatInterval / time.Second)
	return int(interval - interval/5 + rand.Int64N(max(1, 2*interval/5)))
}
