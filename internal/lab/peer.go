package lab

import (
	"context"
	"fmt"
	"strings"
)

// A Peer is another host on the lab's network segment: a separate network namespace
// connected to the bridge by a veth pair.
type Peer struct {
	*Namespace
	Interface string
}

// NewPeer connects a peer with the given address, which may duplicate another host's.
func (s *Segment) NewPeer(ctx context.Context, address string) (*Peer, error) {
	s.mu.Lock()
	n := s.taps
	s.taps++
	s.mu.Unlock()
	peer := &Peer{newNamespace(fmt.Sprintf("%s-%d", s.Name, n)), "eth0"}
	near, far := fmt.Sprintf("veth%d", n), peer.Interface
	if err := IP(ctx, "netns", "add", peer.Name); err != nil {
		return nil, err
	}
	for _, args := range []string{
		"-n " + s.Name + " link add " + near + " type veth peer name " + far + " netns " + peer.Name,
		"-n " + s.Name + " link set " + near + " master " + s.Bridge + " up",
		"-n " + peer.Name + " link set lo up",
		"-n " + peer.Name + " addr add " + address + "/24 dev " + far,
		"-n " + peer.Name + " link set " + far + " up",
	} {
		if err := IP(ctx, strings.Fields(args)...); err != nil {
			return nil, err
		}
	}
	if err := peer.enter(); err != nil {
		return nil, err
	}
	s.addCloser(closer(peer.leave))
	return peer, nil
}

// closer adapts a function that cannot fail to io.Closer.
type closer func()

func (c closer) Close() error { c(); return nil }
