package status

import "time"

// MarkSlow pretends that the latest build took long.
func (s *statusCache) MarkSlow(took time.Duration) {
	k := *s.latest.Load()
	k.took, k.slow = took, true
	s.latest.Store(&k)
}

func (s *Service) Cache() *statusCache { return s.cache }
