package control

import (
	"context"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/domain/lifecycle"
)

func (s session) Node(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	d, err := s.store.Node(ctx, nodeID)
	if err != nil {
		return d, err
	}
	s.presence.fillLink(s.now(), &d.Node)
	h, err := s.store.NodeHealth(ctx, nodeID)
	d.Health = h.Placements
	return d, err
}

func (s session) TransitionNode(ctx context.Context, nodeID string, e api.Event) (api.Node, error) {
	return s.store.TransitionNode(ctx, s.now(), s.by, nodeID, e)
}

func (s session) RemoveNode(ctx context.Context, nodeID string, r api.RemoveNodeRequest) (api.Node, error) {
	return s.store.RemoveNode(ctx, s.now(), s.by, nodeID, r)
}

func (s session) ExpungeNode(ctx context.Context, nodeID string, x api.ExpungeRequest) (api.NodeDetail, error) {
	return s.store.ExpungeNode(ctx, s.now(), s.by, nodeID, x)
}

func (s session) AcknowledgeForeign(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	return s.store.AcknowledgeForeign(ctx, s.now(), s.by, nodeID)
}

func (s session) TransitionDisk(ctx context.Context, diskID string, e api.Event) (api.NodeDisk, error) {
	return s.store.TransitionDisk(ctx, s.now(), s.by, diskID, e, nil)
}

func (s session) ExpungeDisk(ctx context.Context, diskID string, x api.ExpungeRequest) (api.NodeDisk, error) {
	return s.store.TransitionDisk(ctx, s.now(), s.by, diskID, lifecycle.ExpungeDisk, &x)
}

func (s session) SetRootPassword(ctx context.Context, serverUUID string, p api.RootPassword) (api.RootPasswordSet, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.RootPasswordSet{}, err
	}
	return s.store.SetRootPassword(ctx, s.now(), s.by, uuid, p)
}

func (s session) ClearRootPassword(ctx context.Context, serverUUID string) error {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return err
	}
	return s.store.ClearRootPassword(ctx, s.now(), s.by, uuid)
}

func (s session) TakeRootPassword(ctx context.Context, mac string, q api.BootSecretRequest) (api.BootSecret, error) {
	if err := checkBooter(q.Booter); err != nil {
		return api.BootSecret{}, err
	}
	return s.store.TakeRootPassword(ctx, s.now(), s.by, mac, q)
}

func (s session) RotateKey(ctx context.Context, id string, r api.KeyRotation) (api.CreatedKey, error) {
	return s.store.RotateKey(ctx, s.now(), s.by, id, r)
}

func (s session) ChangeOperator(ctx context.Context, name string, c api.OperatorChange) (api.Operator, error) {
	o, err := s.store.ChangeOperator(ctx, s.now(), s.by, name, c)
	if err == nil && c.Password != "" {
		s.removeFirstLogin(name)
	}
	return o, err
}

func (s session) RemoveOperator(ctx context.Context, name string) error {
	err := s.store.RemoveOperator(ctx, s.now(), s.by, name)
	if err == nil {
		s.removeFirstLogin(name)
	}
	return err
}

// ChangePassword limits wrong passwords as Login does, so that a stolen token cannot be
// used to guess the password.
func (s session) ChangePassword(ctx context.Context, c api.PasswordChange) error {
	now, who := s.now(), "operator "+s.by.Operator
	if err := s.operatorLimiter.Check(now, who); err != nil {
		return err
	}
	select {
	case s.hashing <- struct{}{}:
		defer func() { <-s.hashing }()
	case <-ctx.Done():
		return ctx.Err()
	}
	err := s.store.ChangePassword(ctx, now, s.by, c)
	if err == nil {
		s.removeFirstLogin(s.by.Operator)
	}
	if api.IsCode(err, api.CodeForbidden) {
		s.operatorLimiter.RecordFailure(now, who)
	}
	return err
}

// Trusted implements httpapi.Service. It re-authenticates a long-running request
// whenever any secret may have been revoked and whenever the cache entry expires.
func (c *Control) Trusted(ctx context.Context, creds httpapi.Credentials, source string) error {
	leave, err := c.watcher.retain(ctx)
	if err != nil {
		return err
	}
	defer leave()
	for {
		invalidated := c.keys.invalidated()
		now := c.now()
		_, until, err := c.identifyCaller(ctx, now, creds, source) // not rate limited: these credentials were valid before
		if ctx.Err() != nil {
			return nil
		}
		if err != nil && !errors.Is(err, context.DeadlineExceeded) {
			return c.signTombstone(creds, err)
		}
		again := time.NewTimer(max(until.Sub(now), minReauthInterval))
		select {
		case <-invalidated:
		case <-again.C:
		case <-ctx.Done():
		}
		again.Stop()
	}
}

// minReauthInterval is the minimum delay before Trusted re-authenticates a caller whose
// cache entry has expired.
const minReauthInterval = time.Second

func (s session) ReplaceDisk(ctx context.Context, diskID string, r api.ReplaceDiskRequest) (api.NodeDisk, error) {
	return s.store.ReplaceDisk(ctx, s.now(), s.by, diskID, r)
}
