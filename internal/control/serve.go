package control

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"muster.internal/api"
	"muster.internal/internal/control/console"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/task"
	"muster.internal/internal/sys/dirowner"
	"muster.internal/internal/sys/safego"
)

// drainTimeout is how long a shutdown waits for the HTTP requests in progress to finish.
const drainTimeout = 10 * time.Second

// A server holds the HTTPS listener and background tasks of a started control plane.
type server struct {
	api          *httpapi.API
	console      *console.Console
	http         *http.Server
	site         *http.Server // serves browsers with the certificate from Config.Site; may be nil
	localConsole *http.Server // nil unless ServeLocalConsole was called
	listener     net.Listener
	quit         context.CancelFunc
	done         sync.WaitGroup
	failed       chan error
	once         sync.Once
}

// Start starts the HTTPS server and the background tasks. If Config.Listen has port 0,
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
		c.cfg.Log.Warn("cannot update the URL in the first-login file", "error", err)
	}

	// Build the API, and the console that wraps it.
	a := httpapi.New(c, c.APIOptions())
	c.Core.Tasks.Add(task.Task{
		Name: "lag", Interval: task.Tick, DuringRecovery: true, // agents connect in recovery mode too
		Run: func(context.Context) error { c.measureQueues(a); return nil },
	})
	pages := console.Options{Log: c.cfg.Log, Now: c.Core.Now, ImportDir: filepath.Join(c.cfg.Dir, "image-import")}
	s := &server{api: a, console: console.New(a, pages), listener: l, failed: make(chan error, 3)}
	s.http = c.conns.NewServer(s.console, c.Core.Authority.Config())
	ctx, quit := context.WithCancel(context.Background())
	s.quit = quit

	// Count the nodes before accepting connections, so that the connection limit fits the fleet. Find the
	// node on which this replica runs before the replica first writes its row in the database. Errors are
	// ignored, because background tasks repeat both steps.
	_ = c.updateFleetSize(ctx)
	if own, err := c.Selfhost.RecordOwnNode(ctx, c.Core.Now()); err == nil {
		c.Replicas.SetNode(own)
	}

	safego.Go(&s.done, func() {
		if err := s.http.ServeTLS(c.conns.Wrap(l), "", ""); !errors.Is(err, http.ErrServerClosed) {
			s.failed <- err
		}
	})
	if siteListener != nil {
		c.serveSite(s, siteListener)
	}
	c.Core.Tasks.Spawn(func() { c.Auth.CheckSSO(ctx) })
	c.Core.Tasks.Start(ctx)
	safego.Go(&s.done, c.Core.Tasks.Wait)
	c.server = s
	c.cfg.Log.Info("serving", "listen", l.Addr().String(), "url", c.Core.URL, "fingerprint", c.Fingerprint())
	return nil
}

// APIOptions returns the options with which the control plane serves its API.
func (c *Control) APIOptions() httpapi.Options {
	return httpapi.Options{
		Version: api.Build, Log: c.cfg.Log, Metrics: c.metrics.handler,
		OnRequest: c.metrics.observeRequest, OnRefusal: c.Events.ObserveRefusal,
		Deduplicator: c, CADigest: c.Core.Authority.Digest, Gate: c.Recovery, Addresses: c.Replicas.AddressesHeader,
		Confine: c.Confinement.Confine, FleetQueue: c.Core.FleetQueue,
		OnMissedTurn: func(nodeID string) { c.Core.Presence.RecordMissedTurn(c.Core.Now(), nodeID) },
	}
}

// addTasks adds the background tasks that none of the control plane's services adds for itself.
func (c *Control) addTasks() {
	c.Core.Tasks.Add(task.Task{
		Name: "fleet-size", Interval: time.Minute, Run: c.updateFleetSize,
		DuringRecovery: true, // agents connect in recovery mode too
		Failure:        "cannot count the nodes; will retry",
	})
	c.Core.Tasks.Add(task.Task{
		Name: "idempotency-keys", Interval: time.Minute, Run: c.Core.IfMayExpire(c.Core.AtNow(c.Core.PurgeIdempotencyKeys)),
		Failure: "cannot purge old idempotency keys; will retry",
	})
	if c.Core.SiteCert != nil {
		c.Core.Tasks.Add(task.Task{
			Name: "site-certificate", Interval: task.Tick, Run: c.reloadSiteCertificate,
			DuringRecovery: true, // admins need the console
			Failure:        "the site certificate's files are not usable; still serving the certificate that was last loaded",
		})
	}
}

// measureQueues records the longest time that agents have waited for a TLS handshake, or for a request to
// be handled. A long wait marks the control plane as being behind with its work.
func (c *Control) measureQueues(a *httpapi.API) {
	wait := max(c.conns.LongestWait(), c.Core.FleetQueue.LongestWait(), a.LongestWait())
	if !c.Core.Clock.Simulated() { // the queues measure real time
		c.Core.Presence.Lag.Queued(c.Core.Now(), wait)
	}
}

// updateFleetSize tells the connection limiter how many agents to expect.
func (c *Control) updateFleetSize(ctx context.Context) error {
	nodes, err := c.Delivery.CountNodes(ctx)
	if err != nil {
		return err
	}
	c.conns.SetFleetSize(nodes)
	return nil
}

// setChosenPort replaces port 0 in the advertised URL with the listener's port.
func (c *Control) setChosenPort(addr net.Addr) {
	host, port, err := net.SplitHostPort(strings.TrimPrefix(c.Core.URL, "https://"))
	if err == nil && port == "0" {
		c.Core.URL = fmt.Sprintf("https://%s", net.JoinHostPort(host, fmt.Sprint(addr.(*net.TCPAddr).Port)))
	}
}

// Addr returns the listen address, or nil before Start.
func (c *Control) Addr() net.Addr {
	if c.server == nil {
		return nil
	}
	return c.server.listener.Addr()
}

// stop ends long polls, waits for requests in progress and stops the background tasks.
func (s *server) stop() {
	s.once.Do(func() {
		s.api.Drain()
		if s.localConsole != nil {
			s.localConsole.Close()
		}
		ctx, cancel := context.WithTimeout(context.Background(), drainTimeout)
		defer cancel()
		if s.site != nil {
			safego.Go(&s.done, func() { shutDown(ctx, s.site) })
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
// If the database loses committed changes, as after a failover to a lagging standby, Run closes the
// control plane and opens it again. That drops every cache and starts recovery mode.
func Run(ctx context.Context, cfg Config) error {
	if err := dirowner.Check(cfg.Dir); err != nil {
		return err
	}
	for {
		if err := runOnce(ctx, cfg); err != errWentBack {
			return err
		}
	}
}

var errWentBack = errors.New("the database went back in time")

// runOnce opens and serves a control plane until ctx ends or a listener fails. It returns errWentBack if the
// database loses committed changes while the control plane is running.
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
		c.cfg.Log.Warn("cannot notify the service manager of readiness", "error", err)
	}
	select {
	case <-ctx.Done():
		c.cfg.Log.Info("stopping")
		return c.Close()
	case <-c.Core.Store.WentBack():
		c.cfg.Log.Error("the database lost changes while musterd was running; restarting in recovery mode")
		c.Close() // the error is expected, because buffered writes cannot be flushed to this database
		// Save the newest audit position that this process has seen in the state directory. The next start
		// enters recovery mode only if it finds a saved position that the database lacks.
		if err := c.Recovery.SaveCheckpoint(); err != nil {
			return fmt.Errorf("%w, and the evidence cannot be saved in the state directory: %w", errWentBack, err)
		}
		return errWentBack
	case err := <-c.server.failed:
		return errors.Join(err, c.Close())
	}
}
