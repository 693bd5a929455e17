package auth

import (
	"context"
	"crypto/sha256"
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
// address; only failures are counted and throttled. A throttled attacker can thus keep
// guessing, but that is harmless: a secret has 256 random bits, and each attempt costs the
// server only a hash and one row lookup.
func (s *Service) Authenticate(ctx context.Context, creds httpapi.Credentials, source string) (api.Caller, error) {
	now := s.Now()
	caller, _, err := s.identifyCaller(ctx, now, creds, source)
	if api.IsCode(err, api.CodeUnauthenticated) {
		err = s.SecretLimiter.Reject(now, source, err)
	}
	return caller, s.signTombstone(creds, err)
}

// signTombstone adds a tombstone to the error that rejects an expunged machine. The tombstone is
// a signed statement that the key in creds is permanently revoked. Other errors are returned unchanged.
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
// which that result is valid. Addresses that have failed too often share a small number of
// concurrent database lookups, so that they cannot starve other callers.
func (s *Service) identifyCaller(ctx context.Context, now time.Time, creds httpapi.Credentials, source string) (_ api.Caller, until time.Time, _ error) {
	ctx = db.WithPriority(ctx)
	if creds.Certificate != nil {
		return s.identifyByCertificate(ctx, now, creds.Certificate, source)
	}
	// Certificates are public. The prefix keeps a certificate that is sent as a bearer token from
	// matching the certificate's cache entry.
	cacheKey := sha256.Sum256([]byte("bearer " + creds.Bearer))
	if caller, until, ok := s.cache.Get(ctx, now, cacheKey); ok {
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
	mark := s.cache.Mark() // keeps put from caching a secret that is revoked during the lookup
	caller, expiresAt, err := s.VerifySecret(ctx, now, creds.Bearer, source)
	if err != nil {
		return caller, time.Time{}, err
	}
	if caller.Expired {
		// For a bearer secret, Expired marks an agent's replacement key that has not taken effect yet.
		// Such a key is not cached, because its permissions change when it takes effect.
		return caller, time.Time{}, nil
	}
	return caller, s.cache.put(now, mark, cacheKey, caller, expiresAt), nil
}

// identifyByCertificate returns the node that a client certificate belongs to. The
// result is cached like an API key.
func (s *Service) identifyByCertificate(ctx context.Context, now time.Time, cert *x509.Certificate, source string) (_ api.Caller, until time.Time, _ error) {
	cacheKey := sha256.Sum256(cert.Raw)
	if caller, until, ok := s.cache.Get(ctx, now, cacheKey); ok {
		caller.Source = source
		return caller, until, nil
	}
	mark := s.cache.Mark() // keeps put from caching a certificate that is revoked during the lookup
	expired, err := s.Authority.Verify(cert)
	if err != nil {
		return api.Caller{}, now, err
	}
	caller, err := s.AuthenticateNode(ctx, now, cert.Subject.CommonName, cert.Subject.SerialNumber, source)
	if err != nil {
		return caller, now, err
	}
	caller.Expired = expired // an expired certificate may only be used to obtain a new one
	var expiresAt *time.Time
	if !expired {
		expiresAt = &cert.NotAfter
	}
	return caller, s.cache.put(now, mark, cacheKey, caller, expiresAt), nil
}

// WatchTrust implements httpapi.Service. It re-authenticates a long-running request
// whenever any secret may have been revoked, and whenever the cached result for creds expires. It
// calls revoke if the credentials are no longer valid, or if permit rejects their caller. The checks
// run from timers and callbacks, because a waiting goroutine would cost another stack for every
// agent's long poll.
func (s *Service) WatchTrust(ctx context.Context, creds httpapi.Credentials, source string, permit func(api.Caller) error, revoke func(error)) (stop func()) {
	// Keep the watcher of database changes running, so that revocations are noticed.
	releaseWatcher, err := s.Watcher.Retain(ctx)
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
		cancelNext()
		if stopped {
			return
		}
		// This context ends when a possible revocation flushes the cache. Get it before the check, so that
		// a flush during the check is not missed.
		untilFlush := s.cache.untilFlush()
		var validFor time.Duration
		// A panic must end the request, which would otherwise continue without further checks.
		err := safego.Call(func() (err error) {
			validFor, err = s.checkTrust(ctx, creds, source, permit)
			return err
		})
		if ctx.Err() != nil {
			return
		}
		// A timeout says nothing about the credentials, so it only leads to another check.
		if err != nil && !errors.Is(err, context.DeadlineExceeded) {
			revoke(s.signTombstone(creds, err))
			return
		}
		// Check again when the result expires or the cache is flushed, whichever comes first.
		timer := safego.After(max(validFor, minReauthInterval), check)
		unregister := safego.OnDone(untilFlush, check)
		cancelNext = func() { timer.Stop(); unregister() }
	}
	check()
	return func() {
		mu.Lock()
		defer mu.Unlock()
		stopped = true
		cancelNext()
		releaseWatcher()
	}
}

// checkTrust returns for how long the credentials of a running request need no further check.
func (s *Service) checkTrust(ctx context.Context, creds httpapi.Credentials, source string, permit func(api.Caller) error) (time.Duration, error) {
	now := s.Now()
	// A failure does not count toward the rate limit, because these credentials were valid before.
	caller, until, err := s.identifyCaller(ctx, now, creds, source)
	validFor := until.Sub(now)
	if err != nil {
		return validFor, err
	}
	if err := permit(caller); err != nil {
		return validFor, err
	}
	if caller.Operator != "" || caller.NodeID != "" {
		// Skip the check for recovery mode, which follows a restore of the database. Operators may work
		// in that mode, and the handler of a node's poll checks for it before answering.
		return validFor, nil
	}
	return validFor, s.History.CheckNotRecovering(ctx)
}

// minReauthInterval is the minimum delay before WatchTrust re-authenticates a caller whose
// cache entry has expired.
const minReauthInterval = time.Second
