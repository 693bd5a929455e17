package agent

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/shared"
)

// This file keeps the node's copies of the shared sets (the DNS zone and the overlay's peers) up to
// date. A new version needs no full apply and no report: the next poll acknowledges it.

// sharedRetryDelay is the pause before the next poll after the node has failed to save an update of the DNS
// zone or the overlay's peer list. Without it, the node would fetch the same update in a tight loop.
const sharedRetryDelay = 10 * time.Second

// slowFailurePause determines how long the agent waits after failing to put a new DNS zone or overlay peer
// list into effect, as a multiple of the time that the attempt took. Without that pause, a workload whose
// reload hangs would keep the agent from all its other work.
const slowFailurePause = 2

// sharedProgress tracks how far the node has got with saving and loading one shared set: the DNS zone or
// the overlay's peer list. Loading means writing the set into its files and reloading the workloads that
// read them.
type sharedProgress struct {
	loaded               int64         // the version that is in effect, or 0
	loadAt               time.Duration // earliest time since boot for the next attempt to load
	needsSnapshot        bool          // the last incremental update did not match the node's copy, so the whole set is needed
	saveError, loadError string        // the current failures, or ""
}

// receiveShared saves an update to the DNS zone or the overlay's peer list. loadShared puts it into effect
// before the next poll.
func (n *node) receiveShared(u api.SharedUpdate) {
	p := n.shared[u.Name]
	if p == nil {
		return // a newer control plane has sent a set that this version does not know
	}
	isFirstCopy := n.Store.SharedCopy(u.Name).Version == 0
	err := n.Store.UpdateShared(u)
	p.needsSnapshot = errors.Is(err, shared.ErrMismatch)
	if p.needsSnapshot {
		err = nil // the next poll asks for the whole set
	}
	n.noteError(&p.saveError, err, "cannot save version %d of %s", u.Version, u.Name)
	if err != nil {
		n.pollAt = n.Clock.Moment().Up + sharedRetryDelay
		return
	}
	if u.Name == resource.SharedPeers {
		p.loadAt = 0 // the update may revoke a peer, so cancel any pause that follows a failed load
	}
	n.pollAt = 0 // poll again at once
	if isFirstCopy && n.state.Declaration.NamesSharedSet(u.Name) {
		// The last apply had to skip the resources that need this set.
		n.trigger = cmp.Or(n.trigger, triggerDeclaration)
	}
}

// loadShared writes the saved DNS zone and overlay peer list into their files, unless those versions are
// already in effect. It runs before every attempt to poll, and so retries a failure even while the control
// plane is down.
func (n *node) loadShared() {
	if n.state.CutOff != "" || n.ledgerLost || n.loadError != "" {
		return
	}
	// In reverse order the overlay's peers come first. They are more urgent, since a peer may be revoked.
	for _, name := range slices.Backward(resource.SharedSets) {
		p, version := n.shared[name], n.Store.SharedCopy(name).Version
		switch began := n.Clock.Moment().Up; {
		case !n.state.Declaration.NamesSharedSet(name):
			p.loaded, p.loadError, p.saveError = 0, "", ""
		case version == 0:
			p.loaded, p.loadError = 0, ""
		case version != p.loaded && began >= p.loadAt:
			err := n.Applier.ApplyShared(n.state.Declaration, name)
			if errors.Is(err, ErrInProgress) {
				n.awaitSharedJob()
				continue
			}
			n.noteError(&p.loadError, err, "cannot load version %d of %s", version, name)
			if err == nil {
				p.loaded = version
			} else {
				now := n.Clock.Moment().Up
				p.loadAt = now + min(slowFailurePause*(now-began), reconcileInterval)
			}
		}
	}
}

// awaitSharedJob makes sure that an apply reports the job that keeps a shared set from loading.
func (n *node) awaitSharedJob() {
	if !n.isApplying {
		n.reconcile()
	}
}

// noteError stores a message about err in *last, and logs it unless *last already held that message.
// format and args describe the failed operation. If err is nil, it clears *last.
func (n *node) noteError(last *string, err error, format string, args ...any) {
	if err == nil {
		*last = ""
	} else if text := fmt.Sprintf(format, args...) + ": " + err.Error(); text != *last {
		*last = text
		n.Log(text)
	}
}

// sharedCopies returns what a poll reports about the node's copies of the DNS zone and the overlay's peer
// list: the versions that are saved and in effect, and the first current error in saving or loading them.
func (n *node) sharedCopies() (all api.SharedCopies) {
	for _, name := range resource.SharedSets {
		p, c := n.shared[name], all.Of(name)
		c.SharedVersion = n.Store.SharedCopy(name)
		c.Loaded = p.loaded
		if p.needsSnapshot {
			c.Digest = "" // makes the control plane send the whole set
		}
		all.Error = fmt.Sprintf("%.400s", cmp.Or(all.Error, p.saveError, p.loadError))
	}
	return all
}
