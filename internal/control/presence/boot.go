package presence

import (
	"slices"
	"time"
)

// maxBoots limits each of a node's lists of boot IDs.
const maxBoots = 8

// recordBoot notes the boot ID of a poll that is about to become the latest. It reports whether that boot is
// newly found to run at the same time as another.
func (n *nodePresence) recordBoot(now time.Time, boot string) (overlaps bool) {
	previous := n.request.BootID
	if boot == previous {
		if !n.otherBootIsLive || slices.Contains(n.overlappingBoots, n.otherBoot.BootID) {
			return false
		}
		n.overlappingBoots = keepLast(append(n.overlappingBoots, n.otherBoot.BootID, boot))
		return true
	}
	n.bootSince, n.otherBoot, n.otherBootIsLive = now, StoredPoll{}, false
	if previous == "" {
		return false
	}
	if !slices.Contains(n.overlappingBoots, previous) {
		n.earlierBoots = keepLast(append(n.earlierBoots, previous))
	}
	since := slices.Index(n.earlierBoots, boot)
	if since < 0 {
		return false
	}
	n.overlappingBoots = keepLast(append(n.overlappingBoots, n.earlierBoots[since:]...))
	n.earlierBoots = nil
	return true
}

func keepLast(boots []string) []string { return boots[max(0, len(boots)-maxBoots):] }

// HasOverlapped reports whether a node's boot is known to have run at the same time as another.
func (p *Tracker) HasOverlapped(node, bootID string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.nodes[node]
	return n != nil && slices.Contains(n.overlappingBoots, bootID)
}

// A StoredPoll is the latest poll of a node that any replica has saved.
type StoredPoll struct {
	BootID   string
	PolledAt time.Time
}

// NoteStoredPoll lets the node's next poll reveal a copy of its machine that polls another replica. One
// stored poll with another boot ID is not enough, because it may be from before a reboot, and have been
// dated by a clock that is ahead.
func (p *Tracker) NoteStoredPoll(node string, stored StoredPoll) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := p.nodes[node]
	if n == nil || stored.BootID == n.request.BootID {
		return
	}
	if !stored.PolledAt.After(n.bootSince) || stored.PolledAt.Equal(n.otherBoot.PolledAt) {
		return
	}
	n.otherBootIsLive = stored.BootID == n.otherBoot.BootID
	n.otherBoot = stored
}
