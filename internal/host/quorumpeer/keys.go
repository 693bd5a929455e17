package quorumpeer

import (
	"errors"
	"fmt"

	"muster.internal/internal/domain/quorum"
)

var (
	errNoQuorum = errors.New("this node is not a member of a trust quorum yet")
	errRemoved  = errors.New("this node was removed from its trust quorum; only the recovery key opens its disks")
)

// Keys is a snapshot of the disk encryption keys that this node has as a member of a trust quorum.
type Keys struct {
	Quorum string
	Node   string // the ID of this node
	ring   *quorum.Keyring
	err    error // why ring is nil
}

// Keys returns the current keys. It never blocks.
func (p *Peer) Keys() *Keys { return p.keys.Load() }

// KeysChanged returns a channel that receives a value when the result of Peer.Keys has changed.
func (p *Peer) KeysChanged() <-chan struct{} { return p.keysChanged }

// Epoch returns the newest epoch (version of the trust quorum's secret) whose keys this node can
// derive. The error says why no keys are available.
func (k *Keys) Epoch() (uint64, error) { return uint64(k.ring.Epoch()), k.err }

// DiskKey derives the key of a disk. The arguments are the values recorded in the disk's header.
func (k *Keys) DiskKey(quorumName string, epoch uint64, node, disk string) ([]byte, error) {
	switch {
	case k.err != nil:
		return nil, k.err
	case quorumName != k.Quorum:
		return nil, fmt.Errorf("the key of disk %s comes from trust quorum %s, not %s", disk, quorumName, k.Quorum)
	}
	key, err := k.ring.DiskKey(quorum.Epoch(epoch), node, disk)
	return key.Reveal(), err
}

// equal reports whether k and other unlock the same epoch, or report the same problem.
func (k *Keys) equal(other *Keys) bool {
	if k.err == nil && other.err == nil {
		return k.Quorum == other.Quorum && k.ring.Epoch() == other.ring.Epoch()
	}
	return k.err != nil && other.err != nil && k.err.Error() == other.err.Error()
}

// String names the unlocked epoch, or says why the keys are unavailable.
func (k *Keys) String() string {
	if k.err != nil {
		return k.err.Error()
	}
	return fmt.Sprintf("unlocked epoch %d of trust quorum %s", k.ring.Epoch(), k.Quorum)
}

func (p *Peer) currentKeys() *Keys {
	switch m := p.member; {
	case !p.loaded:
		return &Keys{err: p.problems.store}
	case m != nil && m.Expunged():
		return &Keys{err: errRemoved}
	case !p.isMember():
		return &Keys{err: errNoQuorum}
	case p.unsaved: // The member's new state is not saved yet, and a restart would lose it.
		// Keep the previous keys, so that no disk is given a key that could then not be derived.
		return p.keys.Load()
	case m.Keys() == nil:
		c := m.Certificate()
		return &Keys{err: fmt.Errorf("the trust quorum is locked until %d of its %d members are running and can reach each other", c.Threshold, len(c.Members))}
	default:
		return &Keys{Quorum: p.record.Quorum, Node: p.record.Node, ring: m.Keys()}
	}
}
