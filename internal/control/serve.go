package control

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"muster.internal/api"
	"muster.internal/internal/control/console"
	"muster.internal/internal/control/httpapi"
)

// Timing of the server and its background loops.
const (
	drainTimeout       = 10 * time.Second // time for requests to finish at shutdown
	tickInterval       = time.Second      // interval of Tick, which expires overdue state
	flushInterval      = 5 * time.Second  // saves last-seen times and agents' connection states
	tracePruneInterval = time.Minute      // prunes boot traces, webhook deliveries and idempotency keys
)

// A server holds the HTTPS listener and background loops of a started control plane.
type server struct {
	api          *httpapi.API
	console      *console.Console
	http         *http.Server
	site         *http.Server // serves the site certificate; may be nil
	localConsole *http.Server // nil unless ServeLocalConsole was called
	listener     net.Listener
	quit         context.CancelFunc
	done         sync.WaitGroup
	failed       chan error
	once         sync.Once
}

// Start starts the HTTPS server and the background loops. If Config.Listen has port 0,
// Addr returns the chosen port.
func (c *Control) Start() error {
	l, err := net.Listen("tcp", c.cfg.Listen)
	if err != nil {
		return fmt.Errorf("cannot listen on %s: %w", c.cfg.Listen, err)
	}
	siteListener, err := c.listenForSite()
	if err != nil {
		return errors.Join(err, l.Close())
	}
	if c.cfg.Advertise == "" {
		c.setChosenPort(l.Addr())
	}
	if err := c.updateFirstLoginURL(); err != nil {
		c.log.Warn("cannot update the URL in the first-login file", "error", err)
	}
	a := httpapi.New(c, httpapi.Options{Version: api.Build, Log: c.log, Metrics: c.metrics.handler, OnRequest: c.metrics.observeRequest, OnRefusal: c.observeRefusal, Deduplicator: c, CADigest: c.authority.Digest, Gate: c, Addresses: c.addressesHeader})
	s := &server{api: a, console: console.New(a, console.Options{Log: c.log, Now: c.now}), listener: l, failed: make(chan error, 3)}
	s.http = c.conns.NewServer(s.console, c.authority.Config())
	ctx, quit := context.WithCancel(context.Background())
	s.quit = quit
	c.updateFleetSize(ctx)
	if own, err := c.store.RecordOwnNode(ctx, c.now()); err == nil { // before the first report; SyncKeyHolders retries
		c.replicas.setNode(own)
	}
	s.done.Go(func() {
		if err := s.http.ServeTLS(c.conns.Wrap(l), "", ""); !errors.Is(err, http.ErrServerClosed) {
			s.failed <- err
		}
	})
	if siteListener != nil {
		c.serveSite(ctx, s, siteListener)
	}
	s.done.Go(func() { c.checkSSO(ctx) })
	s.done.Go(func() { c.watchKeys(ctx) })
	s.done.Go(func() { c.runMaintenance(ctx) })
	s.done.Go(func() { c.runGrants(ctx) })
	s.done.Go(func() {
		c.runEveryTick(ctx, c.unlessRecovering(c.ProcessHooks), "cannot load pending hook calls; will retry")
	})
	s.done.Go(func() {
		c.runEveryTick(ctx, c.saveLocalHistory, "cannot save a checkpoint in the state directory; will retry")
	})
	s.done.Go(func() {
		c.runEveryTick(ctx, c.unlessRecovering(c.enforceFences), "cannot fence expunged machines; will retry")
	})
	s.done.Go(func() {
		c.runEveryTick(ctx, c.unlessRecovering(c.AdvanceQuorums), "cannot advance the trust quorums; will retry")
	})
	s.done.Go(func() {
		c.runEveryTick(ctx, c.unlessRecovering(c.SyncKeyHolders), "cannot update the nodes that have the master key; will retry")
	})
	s.done.Go(func() { c.runRefusalLog(ctx) })
	s.done.Go(func() { c.runRetention(ctx) })
	s.done.Go(func() { c.runWebhooks(ctx) })
	s.done.Go(func() { c.runPower(ctx) })
	s.done.Go(func() { c.runReplicaSync(ctx) })
	s.done.Go(func() { c.runPlanLoop(ctx) })
	c.server = s
	c.log.Info("serving", "listen", l.Addr().String(), "url", c.url, "fingerprint", c.Fingerprint())
	return nil
}

// updateFleetSize tells the connection limiter how many agents to expect.
func (c *Control) updateFleetSize(ctx context.Context) {
	if nodes, err := c.store.CountNodes(ctx); err == nil {
		c.conns.SetFleetSize(nodes)
	} else if ctx.Err() == nil {
		c.log.Warn("cannot count the nodes; will retry", "error", err)
	}
}

// setChosenPort replaces port 0 in the advertised URL with the listener's port.
func (c *Control) setChosenPort(addr net.Addr) {
	host, port, err := net.SplitHostPort(c.url[len("https://"):])
	if err == nil && port == "0" {
		c.url = fmt.Sprintf("https://%s", net.JoinHostPort(host, fmt.Sprint(addr.(*net.TCPAddr).Port)))
	}
}

// Addr returns the listen address, or nil before Start.
func (c *Control) Addr() net.Addr {
	if c.server == nil {
		return nil
	}
	return c.server.listener.Addr()
}

// stop ends long polls, waits for requests in progress and stops the background loops.
func (s *server) stop() {
	s.once.Do(func() {
		s.api.Drain()
		if s.localConsole != nil {
			s.localConsole.Close()
		}
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		defer cancel()
		if s.site != nil {
			s.done.Go(func() { shutDown(ctx, s.site) })
		}
		shutDown(ctx, s.http)
		s.quit()
		s.done.Wait()
	})
}

func shutDown(ctx context.Context, s *http.Server) {
	if s.Shutdown(ctx) != nil {
		s.Close() // the drain timed out
	}
}

// Run opens and serves a control plane until ctx ends, then closes it.
// If the database goes back in time, it starts over, which drops every cache and enters recovery
// mode.
func Run(ctx context.Context, cfg Config) error {
	for {
		if err := runOnce(ctx, cfg); err != errWentBack {
			return err
		}
	}
}

var errWentBack = errors.New("the database went back in time")

func runOnce(ctx context.Context, cfg Config) error {
	c, err := Open(ctx, cfg)
	if err != nil {
		return err
	}
	if err := c.Start(); err != nil {
		return errors.Join(err, c.Close())
	}
	// Notify systemd. This does nothing without a service manager.
	if _, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil {
		c.log.Warn("cannot notify the service manager of readiness", "error", err)
	}
	select {
	case <-ctx.Done():
		c.log.Info("stopping")
		return c.Close()
	case <-c.store.WentBack():
		c.log.Error("the database lost changes while musterd was running; restarting in recovery mode")
		c.Close()                                  // cannot flush to this database
		if err := c.saveCheckpoint(); err != nil { // without it the next start would notice nothing
			return fmt.Errorf("%w, and the evidence cannot be saved in the state directory: %w", errWentBack, err)
		}
		return errWentBack
	case err := <-c.server.failed:
		return errors.Join(err, c.Close())
	}
}

// runEveryTick calls work on every tick. It runs apart from runMaintenance because work
// may wait for an external service or the disk.
func (c *Control) runEveryTick(ctx context.Context, work func(context.Context) error, failed string) {
	tick := time.NewTicker(tickInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			if err := work(ctx); err != nil && ctx.Err() == nil {
				c.log.Warn(failed, "error", err)
			}
		}
	}
}
