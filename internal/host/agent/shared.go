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

// This file keeps the node's copies of the shared sets current. A new version needs no full apply
// and no report: the next poll acknowledges it.

// sharedRetryDelay keeps a node that cannot save a set from fetching it without a pause.
const sharedRetryDelay = 10 * time.Second

// slowFailurePause is how long the agent leaves a set alone after it failed to load, in multiples of
// the time that took. Otherwise a reload that hangs would keep the agent from all its other work.
const slowFailurePause = 2

// sharedProgress is what the agent knows about one set, apart from the copy itself.
type sharedProgress struct {
	loaded               int64
	loadAt               time.Duration // no attempt before this time since boot
	needsSnapshot        bool
	saveError, loadError string
}

// receiveShared saves an update. loadShared puts it into effect before the next poll.
func (n *node) receiveShared(u api.SharedUpdate) {
	p := n.shared[u.Name]
	if p == nil { // from a newer control plane
		return
	}
	first := n.link.SharedCopy(u.Name).Version == 0
	err := n.link.UpdateShared(u)
	if p.needsSnapshot = errors.Is(err, shared.ErrMismatch); p.needsSnapshot {
		err = nil
	}
	n.noteError(&p.saveError, err, "cannot save version %d of %s", u.Version, u.Name)
	if err != nil {
		n.pollAt = n.link.Moment().Up + sharedRetryDelay
		return
	}
	if u.Name == resource.SharedPeers { // it may revoke one
		p.loadAt = 0
	}
	if n.pollAt = 0; first && n.state.Declaration.NamesSharedSet(u.Name) { // the last apply left out what needs it
		n.trigger = cmp.Or(n.trigger, triggerDeclaration)
	}
}

// loadShared writes the copies that are not in effect into their files. It runs before every poll,
// and so retries a failure, also while the control plane is down.
func (n *node) loadShared() {
	if n.state.CutOff != "" || n.ledgerLost || n.loadError != "" {
		return
	}
	for _, name := range slices.Backward(resource.SharedSets) { // the peers first, since one may be revoked
		p, version := n.shared[name], n.link.SharedCopy(name).Version
		switch began := n.link.Moment().Up; {
		case !n.state.Declaration.NamesSharedSet(name):
			p.loaded, p.loadError, p.saveError = 0, "", ""
		case version == 0:
			p.loaded, p.loadError = 0, ""
		case version != p.loaded && began >= p.loadAt:
			err := n.link.ApplyShared(n.state.Declaration, name)
			if n.noteError(&p.loadError, err, "cannot load version %d of %s", version, name); err == nil {
				p.loaded = version
			} else {
				now := n.link.Moment().Up
				p.loadAt = now + min(slowFailurePause*(now-began), reconcileInterval)
			}
		}
	}
}

// noteError sets *last to the text of err, which may be nil, and logs it unless it is a repetition.
func (n *node) noteError(last *string, err error, format string, args ...any) {
	if err == nil {
		*last = ""
	} else if text := fmt.Sprintf(format, args...) + ": " + err.Error(); text != *last {
		*last = text
		n.link.Log(text)
	}
}

// sharedCopies describes the copies for a poll.
func (n *node) sharedCopies() (all api.SharedCopies) {
	for _, name := range resource.SharedSets {
		p, c := n.shared[name], all.Of(name)
		if c.SharedVersion, c.Loaded = n.link.SharedCopy(name), p.loaded; p.needsSnapshot {
			c.Digest = ""
		}
		all.Error = fmt.Sprintf("%.400s", cmp.Or(all.Error, p.saveError, p.loadError))
	}
	return all
}
