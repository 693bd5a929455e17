package auth

import (
	"context"
	"crypto/x509"
	"errors"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/credential"
	"muster.internal/internal/sys/safego"
)

// Authenticate implements httpapi.Service. It verifies the secret before applying the
// rate limit, so a valid secret is never rejected because of other callers at the same
// address; only failures are counted and throttled. This does not help an attacker,
// because a secret has 256 random bits, and each attempt costs only a hash and one row
// lookup.
func (s *Service) Authenticate(ctx context.Context, creds httpapi.Credentials, source string) (api.Caller, error) {
	now := s.Now()
	caller, _, err := s.identifyCaller(ctx, now, creds, source)
	if api.IsCode(err, api.CodeUnauthenticated) {
		err = s.SecretLimiter.Reject(now, source, err)
	}
	return caller, s.signTombstone(creds, err)
}

// signTombstone adds a signed tombstone for the proven identity to the error that
// rejects an expunged machine. It returns other errors unchanged.
func (s *Service) signTombstone(creds httpapi.Credentials, err error) error {
	var p *api.Problem
	if !errors.As(err, &p) || p.Type != api.TypeExpunged {
		return err
	}
	keyID := credential.KeyID(creds.Bearer)
	if creds.Certificate != nil {
		keyID = creds.Certificate.Subject.SerialNumber
	}
	if p.Tombstone, err = s.Authority.SignTombstone(keyID); err != nil {
		return err
	}
	return p
}

// identifyCaller returns the caller that the credentials belong to and the time until
// which that result is valid. Throttled sources share a few database slots, so that
// they cannot starve other callers.
func (s *Service) identifyCaller(ctx context.Context, now time.Time, creds httpapi.Credentials, source string) (_ api.Caller, until time.Time, _ error) {
	ctx = db.WithPriority(ctx)
	if creds.Certificate != nil {
		return s.identifyByCertificate(ctx, now, creds.Certificate, source)
	}
	bearer := creds.Bearer
	known := "bearer " + bearer // the prefix keeps a token from matching the cache entry of a certificate, which is public
	if caller, until, ok := s.cache.Get(ctx, now, known); ok {
		caller.Source = source
		return caller, until, nil
	}
	if s.SecretLimiter.Check(now, source) != nil {
		select {
		case s.throttledLookups <- struct{}{}:
			defer func() { <-s.throttledLookups }()
		case <-ctx.Done():
			return api.Caller{}, now, ctx.Err()
		}
	}
	mark := s.cache.Mark()
	caller, ends, err := s.VerifySecret(ctx, now, bearer, source)
	if err == nil && !caller.Expired { // not cached: a pending key's permissions change on first use
		until = s.cache.put(now, mark, known, caller, ends)
	}
	return caller, until, err
}

// identifyByCertificate returns the node that a client certificate belongs to. The
// result is cached like an API key.
func (s *Service) identifyByCertificate(ctx context.Context, now time.Time, cert *x509.Certificate, source string) (_ api.Caller, until time.Time, _ error) {
	known := "certificate " + string(cert.Raw)
	if caller, until, ok := s.cache.Get(ctx, now, known); ok {
		caller.Source = source
		return caller, until, nil
	}
	mark := s.cache.Mark()
	expired, err := s.Authority.Verify(cert)
	if err != nil {
		return api.Caller{}, now, err
	}
	caller, err := s.AuthenticateNode(ctx, now, cert.Subject.CommonName, cert.Subject.SerialNumber, source)
	if err != nil {
		return caller, now, err
	}
	var ends *time.Time
	if caller.Expired = expired; !expired {
		ends = &cert.NotAfter
	}
	return caller, s.cache.put(now, mark, known, caller, ends), nil
}

// WatchTrust implements httpapi.Service. It re-authenticates a long-running request
// whenever any secret may have been revoked and whenever the cache entry expires. It keeps
// no goroutine in between, because every agent's poll would add that stack to the heap.
func (s *Service) WatchTrust(ctx context.Context, creds httpapi.Credentials, source string, permit func(api.Caller) error, revoke func(error)) (stop func()) {
	leave, err := s.Watcher.Retain(ctx)
	if err != nil {
		revoke(err)
		return func() {}
	}
	var mu sync.Mutex
	var check func()
	stopped, cancelNext := false, func() {}
	check = func() {
		mu.Lock()
		defer mu.Unlock()
		if cancelNext(); stopped {
			return
		}
		untilFlush := s.cache.untilFlush()
		var valid time.Duration
		err := safego.Call(func() (err error) { // a panic must end the request, which would otherwise go unwatched
			valid, err = s.checkTrust(ctx, creds, source, permit)
			return err
		})
		if ctx.Err() != nil {
			return
		}
		if err != nil && !errors.Is(err, context.DeadlineExceeded) {
			revoke(s.signTombstone(creds, err))
			return
		}
		timer, unregister := safego.After(max(valid, minReauthInterval), check), safego.OnDone(untilFlush, check)
		cancelNext = func() { timer.Stop(); unregister() }
	}
	check()
	return func() {
		mu.Lock()
		defer mu.Unlock()
		stopped = true
		cancelNext()
		leave()
	}
}

// checkTrust returns for how long the credentials of a running request need no further check.
func (s *Service) checkTrust(ctx context.Context, creds httpapi.Credentials, source string, permit func(api.Caller) error) (time.Duration, error) {
	now := s.Now()
	caller, until, err := s.identifyCaller(ctx, now, creds, source) // not rate limited: these credentials were valid before
	if err == nil {
		err = permit(caller)
	}
	if err == nil && caller.Operator == "" && caller.NodeID == "" { // a poll is checked when it is answered
		err = s.History.CheckNotRecovering(ctx)
	}
	return until.Sub(now), err
}

// minReauthInterval is the minimum delay before WatchTrust re-authenticates a caller whose
// cache entry has expired.
const minReauthInterval = time.Second
