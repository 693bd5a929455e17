// Package control configures and runs the control plane. It opens the state directory and the
// database, wires the features together, and serves them. It also has the commands that work on the
// database directly.
//
// Each feature is a package below this one, with its operations, SQL, background tasks and tests;
// ARCHITECTURE.md shows their order. State transitions are decided by package lifecycle. A secret that
// is issued once must never be logged, stored in the clear or returned a second time, except to a
// retry of the same request (see ExecuteOnce).
package control

import (
	"context"
	"errors"
	"os"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/replicas"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/flock"
)

// A Control is an open control plane. Call Start to serve HTTPS, or As to use it in
// process.
type Control struct {
	*Features // nil until the database is open

	cfg     Config
	locks   []*flock.Lock
	conns   *ratelimit.ConnLimiter
	metrics *replicaMetrics
	server  *server // nil until Start

	databaseCheck, blobCheck sharedCheck // Ready's checks of the database and of the blob storage

	closing  sync.Once
	closeErr error
}

// Open opens the database and state directory. On first start it creates the CA, the
// master key and the first operator.
func Open(ctx context.Context, cfg Config) (*Control, error) {
	if cfg.Dir == "" {
		return nil, errors.New("a state directory is required")
	}
	cfg = cfg.withDefaults()
	c := &Control{cfg: cfg, conns: ratelimit.NewConnLimiter(cfg.ProxyFrom, cfg.Log)}
	if err := c.openState(ctx); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// openState locks the state directory, opens and migrates the database, and creates the features.
func (c *Control) openState(ctx context.Context) error {
	if err := c.cfg.CheckStore(); err != nil {
		return err
	}
	if err := os.MkdirAll(c.cfg.Dir, 0o700); err != nil {
		return err
	}
	if err := c.lockAll(); err != nil {
		return err
	}
	advertised, names, err := c.cfg.resolveURL()
	if err != nil {
		return err
	}
	siteCert, err := c.cfg.openSite(advertised)
	if err != nil {
		return err
	}
	at := c.cfg.storeLocation()
	c.cfg.Log.Info("opening the database", "engine", at.Engine(), "location", at.String())
	self := store.Self{
		ReplicaID: replicas.ID(c.cfg.Dir, at.ReplicaLogin()), BootID: c.cfg.BootID,
		// c.Core does not exist yet, so it must be looked up when the function is called.
		FillLink: func(n *api.Node) { c.Core.MarkConnected(n) },
	}
	s, err := c.openAndMigrate(ctx, store.Options{
		Self: self, Rand: c.cfg.Rand, Log: c.cfg.Log, InitialBudget: *c.cfg.Budget, AuditLimiter: ratelimit.NewAuditLimiter(),
	})
	if err != nil {
		return err
	}
	if err := s.KeepEmergencyRoom(); err != nil {
		c.cfg.Log.Warn("cannot set aside the room for logins on a full disk", "error", err)
	}
	c.Features = NewFeatures(s, c.cfg)
	c.Core.URL = advertised
	c.Core.SiteURL = c.cfg.Site.URL
	c.Core.SiteCert = siteCert
	return c.openFeatures(ctx, names)
}

// openFeatures opens the keys, certificates, blob storage and other state that the features need, and
// creates the first operator. names are the host names and addresses for the server certificate.
func (c *Control) openFeatures(ctx context.Context, names []string) error {
	// Let this replica receive new master keys from other replicas.
	if err := c.Keys.AcceptOffers(); err != nil {
		return err
	}
	if err := c.Keys.OpenAuthority(ctx, names); err != nil {
		return err
	}
	if err := c.Auth.OpenSSO(); err != nil {
		return err
	}
	// Tell the clock the latest time that is known to have passed, in case the system clock is behind.
	if err := c.Core.SetClockFloor(ctx); err != nil {
		return err
	}
	if err := c.Images.OpenBlobs(ctx, c.cfg.Blobs); err != nil {
		return err
	}
	// Enter recovery mode if the state directory records changes that the database has lost.
	if err := c.Recovery.OpenLocalHistory(ctx); err != nil {
		return err
	}
	c.metrics = newReplicaMetrics(c)
	c.addTasks()
	c.Core.OnCommit(func(s db.CommitStats) {
		c.metrics.observeCommit(s)
		c.Recovery.RecordCommit(s.Audited)
	})
	return c.createFirstOperator(ctx)
}

// Close stops serving, flushes buffered writes and closes the database.
func (c *Control) Close() error { return c.close(true) }

// Kill simulates a power failure: it closes the control plane and discards buffered
// writes. It must not be called after Start.
func (c *Control) Kill() error { return c.close(false) }

func (c *Control) close(flush bool) error {
	c.closing.Do(func() {
		if c.Features != nil {
			c.Core.Stopping.Store(true)
			if c.server != nil {
				c.server.stop()
			}
			c.Core.Stop()
			if flush && c.Core.Outdated() == nil { // writes are refused once a newer musterd has migrated the database
				c.closeErr = c.flush()
			}
			c.closeErr = errors.Join(c.closeErr, c.Core.Close(), c.Recovery.CloseLocalHistory(flush))
		}
		for _, l := range c.locks {
			c.closeErr = errors.Join(c.closeErr, l.Close())
		}
	})
	return c.closeErr
}

// flush saves the buffered writes.
func (c *Control) flush() error {
	if c.Core.IsDiskFull() {
		return nil // the writes would be refused, and they are only bookkeeping
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	err := errors.Join(c.Core.FlushLastSeen(ctx, c.Core.Now()), c.Delivery.SaveLinks(ctx), c.Events.FlushRefusals(ctx))
	if c.server != nil {
		err = errors.Join(err, c.Replicas.ReportStopped(ctx))
	}
	return err
}

// URL returns the URL at which machines reach the control plane.
func (c *Control) URL() string { return c.Core.URL }

// CA returns the trusted CA certificates in PEM format. There are several during a rotation.
func (c *Control) CA() []byte { return c.Core.Authority.PEM() }

// Fingerprint returns the hex SHA-256 fingerprint of the CA that signed the server certificate.
func (c *Control) Fingerprint() string { return c.Core.Authority.Fingerprint() }

// Authenticate implements httpapi.Service.
func (c *Control) Authenticate(ctx context.Context, creds httpapi.Credentials, source string) (api.Caller, error) {
	return c.Auth.Authenticate(ctx, creds, source)
}

// WatchTrust implements httpapi.Service.
func (c *Control) WatchTrust(
	ctx context.Context, creds httpapi.Credentials, source string, permit func(api.Caller) error, revoke func(error),
) (stop func()) {
	return c.Auth.WatchTrust(ctx, creds, source, permit, revoke)
}
