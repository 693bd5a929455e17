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
	// startDelay leaves the package manager and the CPU to the first apply.
	startDelay = 10 * time.Second
	// The lists are refreshed refreshInterval after the last refresh, or refreshRetry after an attempt.
	// Each process adds a random part of refreshSpread, so that a site does not ask its mirror at once.
	refreshInterval = 24 * time.Hour
	refreshRetry    = time.Hour
	refreshSpread   = 30 * time.Minute
	// rebootCheckInterval is how often the reasons for a reboot are checked while no package changes.
	rebootCheckInterval = 10 * time.Minute
)

// cancelBackground ends the refresh of a Watcher. A change of packages calls it instead of waiting for its lock.
var cancelBackground atomic.Pointer[context.CancelFunc]

// A Watcher refreshes the package lists about daily, and collects the machine's software whenever that
// may have changed. It has no timer, which would wake an idle agent: it looks when Poll is called.
type Watcher struct {
	driver                 Driver
	polls                  chan struct{}
	mustRefresh, mustShare atomic.Bool
	result                 atomic.Pointer[api.Software]

	// Only the goroutine uses the remaining fields.
	spread               time.Duration
	refreshAt, checkedAt time.Time // the earliest next refresh; the last check for a needed reboot
	state                string    // the fingerprint before the last collection
	summary              api.SoftwareSummary
}

// Start works in the background until ctx ends, and calls wake when Take has a result. image is as for Patch.
func (w *Watcher) Start(ctx context.Context, image string, wake func()) {
	w.driver, w.polls, w.spread = Driver{root: "/", image: image}, make(chan struct{}, 1), rand.N(refreshSpread)
	w.refreshAt = time.Now().Add(w.spread)
	go func() {
		for ctxtime.Sleep(ctx, startDelay); ctx.Err() == nil; {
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

// Request asks for a complete result although nothing has changed. With refresh, the lists are downloaded first.
func (w *Watcher) Request(refresh bool) {
	if refresh {
		w.mustRefresh.Store(true)
	}
	w.mustShare.Store(true)
	w.Poll()
}

// Take moves a new result to s, and reports whether there was one. It may lack a list that is unchanged.
func (w *Watcher) Take(s *api.Software) bool {
	result := w.result.Swap(nil)
	if result != nil {
		*s = *result
	}
	return result != nil
}

// check does the work that is due, and reports whether there is a new result.
func (w *Watcher) check(ctx context.Context, now time.Time) bool {
	p := &w.driver
	w.refreshIfDue(ctx, now)
	p.background = ctx
	s, requested := api.Software{SoftwareSummary: w.summary}, w.mustShare.Swap(false)
	isTime := now.Sub(w.checkedAt) >= rebootCheckInterval
	switch state := p.fingerprint(); {
	case requested || state != w.state || isTime && !s.UpdatesChecked: // the failure may have been a lock
		s, w.state = p.Collect(), state
	case isTime:
		s.RebootReasons = p.rebootReasons(s.Kernel)
	default:
		return false
	}
	_, before := api.DocumentDigest(w.summary)
	_, after := api.DocumentDigest(s.SoftwareSummary)
	if w.summary, w.checkedAt = s.SoftwareSummary, now; before == after && !requested || ctx.Err() != nil {
		return false
	}
	w.result.Store(&s)
	return true
}

func (w *Watcher) refreshIfDue(ctx context.Context, now time.Time) {
	p := &w.driver
	m, err := p.findManager()
	if err != nil || m.collect == nil { // new lists without a full upgrade would break pacman's next install
		return
	}
	last := p.lastRefresh()
	isOld := last.Error != "" || now.Sub(last.At).Abs() >= refreshInterval+w.spread
	requested := w.mustRefresh.Swap(false)
	if !requested && (!isOld || now.Before(w.refreshAt)) {
		return
	}
	var cancel context.CancelFunc
	p.background, cancel = context.WithCancel(ctx)
	defer cancel()
	cancelBackground.Store(&cancel)
	if p.refreshIndex(m); !isBusy(p.refreshErr) {
		w.refreshAt = now.Add(refreshRetry + w.spread)
	} else if requested { // the next poll tries again
		w.mustRefresh.Store(true)
	}
}

// fingerprint returns a text that changes with the installed packages and the package lists.
func (p *Driver) fingerprint() string {
	text := []byte(p.name + ":")
	if m, err := p.findManager(); err == nil {
		for _, pattern := range slices.Concat(m.state, []string{refreshFile, "run/reboot-required"}) {
			for _, path := range p.glob(pattern) {
				text = fmt.Appendln(text, path) // it may be a link that leads nowhere
				if info, err := os.Stat(path); err == nil {
					text = fmt.Appendln(text, info.Size(), info.ModTime().UnixNano())
				}
			}
		}
	}
	return string(text)
}
