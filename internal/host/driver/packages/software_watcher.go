package packages

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/ctxtime"
)

const (
	// startDelay postpones the first check, so that it does not compete with the agent's first apply.
	startDelay = 10 * time.Second
	// The package lists are refreshed refreshInterval after the last refresh, or refreshRetry after a
	// failed attempt. Each agent adds a random part of refreshSpread, so that the nodes of a site do not
	// all ask their mirror at the same time.
	refreshInterval = 24 * time.Hour
	refreshRetry    = time.Hour
	refreshSpread   = 30 * time.Minute
	// rebootCheckInterval is how often the reasons for a reboot are checked while no package changes.
	rebootCheckInterval = 10 * time.Minute
)

// cancelBackground ends a Watcher's refresh of the package lists. A command that finds the package manager
// locked calls it, so that it does not have to wait for the refresh.
var cancelBackground atomic.Pointer[context.CancelFunc]

// A Watcher refreshes the package lists about daily, and lists the installed packages and their updates
// whenever they may have changed. It checks only when Poll is called, because a timer would wake an idle agent.
type Watcher struct {
	driver                  Driver
	polls                   chan struct{}
	mustRefresh, mustReport atomic.Bool // set by Request
	result                  atomic.Pointer[api.Software]

	// Only the goroutine that Start starts uses the remaining fields.
	spread    time.Duration // this agent's random part of refreshSpread
	refreshAt time.Time     // the earliest time for the next refresh
	checkedAt time.Time     // when the reasons for a reboot were last checked
	state     string        // the driver's fingerprint just before the last collection
	summary   api.SoftwareSummary
}

// Start starts a goroutine that works until ctx ends, and that calls wake whenever Take has a new result.
// image is the name of the image with which muster booted the machine, or "".
func (w *Watcher) Start(ctx context.Context, image string, wake func()) {
	w.driver = Driver{root: "/", image: image}
	w.polls = make(chan struct{}, 1)
	w.spread = rand.N(refreshSpread)
	w.refreshAt = time.Now().Add(w.spread)
	go func() {
		ctxtime.Sleep(ctx, startDelay)
		for ctx.Err() == nil {
			if w.check(ctx, time.Now()) {
				wake()
			}
			select {
			case <-w.polls:
			case <-ctx.Done():
			}
		}
	}()
}

// Poll starts the work that is due, and does not wait for it.
func (w *Watcher) Poll() {
	select {
	case w.polls <- struct{}{}:
	default:
	}
}

// Request asks for a result with the full list of packages, even if nothing has changed. If refresh
// is set, the package lists are downloaded first.
func (w *Watcher) Request(refresh bool) {
	if refresh {
		w.mustRefresh.Store(true)
	}
	w.mustReport.Store(true)
	w.Poll()
}

// Take returns a new result, or nil if there is none. The result has only the summary, and no list of
// packages, if the packages have not changed.
func (w *Watcher) Take() *api.Software { return w.result.Swap(nil) }

// check does the work that is due, and reports whether there is a new result.
func (w *Watcher) check(ctx context.Context, now time.Time) bool {
	p := &w.driver
	w.refreshIfDue(ctx, now)
	p.background = ctx
	s := api.Software{SoftwareSummary: w.summary}
	requested := w.mustReport.Swap(false)
	isDue := now.Sub(w.checkedAt) >= rebootCheckInterval
	// The last collection may have failed only because the package manager was locked.
	shouldRetry := isDue && !s.UpdatesChecked
	state := p.fingerprint()
	switch {
	case requested || state != w.state || shouldRetry:
		s = p.Collect()
		w.state = state
	case isDue:
		s.RebootReasons = p.rebootReasons(s.Kernel)
	default:
		return false
	}
	_, before := api.DocumentDigest(w.summary)
	_, after := api.DocumentDigest(s.SoftwareSummary)
	w.summary = s.SoftwareSummary
	w.checkedAt = now
	shouldReport := requested || before != after
	if !shouldReport || ctx.Err() != nil {
		return false
	}
	w.result.Store(&s)
	return true
}

// refreshIfDue downloads the package lists if that was requested, if they are old, or if the last attempt
// failed. Without a request, it waits at least until w.refreshAt.
func (w *Watcher) refreshIfDue(ctx context.Context, now time.Time) {
	p := &w.driver
	m, err := p.findManager()
	if err != nil {
		return // Collect reports that there is no supported package manager
	}
	if m.collect == nil {
		// muster finds no updates with this package manager. With pacman, new lists without a full
		// upgrade would even break the next install.
		return
	}
	last := p.lastRefresh()
	isOld := last.Error != "" || now.Sub(last.At).Abs() >= refreshInterval+w.spread
	isDue := isOld && !now.Before(w.refreshAt)
	requested := w.mustRefresh.Swap(false)
	if !requested && !isDue {
		return
	}
	var cancel context.CancelFunc
	p.background, cancel = context.WithCancel(ctx)
	defer cancel()
	cancelBackground.Store(&cancel)
	p.refreshIndex(m)
	if !isBusy(p.refreshErr) {
		w.refreshAt = now.Add(refreshRetry + w.spread)
	} else if requested {
		// The package manager was not free, so keep the request for the next poll.
		w.mustRefresh.Store(true)
	}
}

// fingerprint returns a text that changes with the installed packages and the package lists.
func (p *Driver) fingerprint() string {
	m, err := p.findManager()
	if err != nil {
		return "no package manager"
	}
	return p.name + ":" + p.describeFiles(slices.Concat(m.state, []string{refreshFile, "run/reboot-required"})...)
}

// describeFiles returns a text that changes with the files that match the patterns.
func (p *Driver) describeFiles(patterns ...string) string {
	var text []byte
	for _, path := range p.glob(patterns...) {
		// The path counts even if Stat fails, because systemd records state in dangling links.
		text = fmt.Appendln(text, path)
		if info, err := os.Stat(path); err == nil {
			text = fmt.Appendln(text, info.Size(), info.ModTime().UnixNano())
		}
	}
	return string(text)
}
