package control

import (
	"context"
	"encoding/hex"
	"math/rand/v2"
	"time"

	"muster.internal/api"
)

func (s session) Register(ctx context.Context, r api.RegisterRequest) (api.RegisterReply, error) {
	now := s.now()
	if err := s.registerLimiter.Check(now, s.by.Source); err != nil {
		return api.RegisterReply{}, err
	}
	s.registerLimiter.RecordFailure(now, s.by.Source) // count every request: it is an unauthenticated write
	return s.store.SaveRegistration(ctx, now, s.by, r)
}

// RegisterStatus returns a registration's status, waiting up to wait for approval.
func (s session) RegisterStatus(ctx context.Context, pollToken string, wait time.Duration) (api.RegisterStatus, error) {
	if b, err := hex.DecodeString(pollToken); err != nil || len(b) != 16 {
		return api.RegisterStatus{}, api.Invalid("poll_token", "must be the 32 hex digits returned by registration")
	}
	status, err := s.awaitApproval(ctx, pollToken, wait)
	if api.IsCode(err, api.CodeNotFound) {
		err = s.pollTokenLimiter.Reject(s.now(), s.by.Source, err) // a valid token (128 random bits) is never throttled
	}
	return status, err
}

// awaitApproval polls the registration's status only when the change feed mentions this
// machine, because many machines may be waiting at once. The poll that finds the
// machine approved creates its agent key.
func (s session) awaitApproval(ctx context.Context, pollToken string, wait time.Duration) (status api.RegisterStatus, err error) {
	subject, err := s.store.PollSubject(ctx, pollToken)
	if err != nil {
		return status, err
	}
	err = s.watcher.waitUntil(ctx, subject, wait, func() (bool, error) {
		status, err = s.store.PollRegistration(ctx, s.now(), s.by, pollToken)
		return status.State != api.Pending, err
	})
	return status, err
}

// Refresh records the disks and agent version that an authenticated machine reports.
func (s session) Refresh(ctx context.Context, r api.RefreshRequest) (api.Registration, error) {
	return s.store.Refresh(ctx, s.now(), s.by, r)
}

// Heartbeat records that a machine is alive. It needs no SQL: the key is cached, and
// last-seen times are written in batches.
func (s session) Heartbeat(_ context.Context, _ api.Heartbeat) (api.HeartbeatReply, error) {
	s.store.RecordHeartbeat(s.now(), s.by.ServerUUID)
	return api.HeartbeatReply{NextSeconds: s.nextHeartbeatSeconds()}, nil
}

// nextHeartbeatSeconds returns the heartbeat interval with jitter, to spread out
// machines that started together.
func (c *Control) nextHeartbeatSeconds() int {
	interval := int64(c.cfg.HeartbeatInterval / time.Second)
	return int(interval - interval/5 + rand.Int64N(max(1, 2*interval/5)))
}

// Enroll enrolls a machine and limits invalid tokens per source. A valid token is
// accepted even from a throttled source, because its 256-bit secret cannot be guessed.
func (s session) Enroll(ctx context.Context, r api.EnrollRequest) (api.EnrollReply, error) {
	now := s.now()
	reply, err := s.store.RedeemToken(ctx, now, s.by, r)
	if api.IsCode(err, api.CodeUnauthenticated) {
		err = s.enrollLimiter.Reject(now, s.by.Source, err)
	}
	return reply, err
}
