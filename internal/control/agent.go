package control

import (
	"context"
	"math/rand/v2"
	"time"

	"muster.internal/api"
)

// Refresh records the disks and agent version that an authenticated machine reports.
func (s session) Refresh(ctx context.Context, r api.RefreshRequest) (api.Registration, error) {
	if err := checkDisks("disks", r.Disks); err != nil {
		return api.Registration{}, err
	}
	if err := checkText("version", r.Version); err != nil {
		return api.Registration{}, err
	}
	return s.store.Refresh(ctx, s.now(), s.by, r)
}

// Heartbeat records that a machine is alive. It needs no SQL: the key is cached, and
// last-seen times are written in batches.
func (s session) Heartbeat(_ context.Context, _ api.Heartbeat) (api.HeartbeatReply, error) {
	s.store.Heartbeat(s.now(), s.by.ServerUUID)
	return api.HeartbeatReply{NextSeconds: s.nextHeartbeatSeconds()}, nil
}

// nextHeartbeatSeconds returns the heartbeat interval with jitter, to spread out
// machines that started together.
func (c *Control) nextHeartbeatSeconds() int {
	beat := int64(c.cfg.HeartbeatInterval / time.Second)
	return int(beat - beat/5 + rand.Int64N(max(1, 2*beat/5)))
}
